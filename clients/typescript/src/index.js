// The exports of the package. Their types and documentation are in index.d.ts.

export { Client } from "./client.js";
export {
  LockHeld,
  LockLost,
  NotHeld,
  OarlockError,
  Refused,
  SettingsError,
  UnknownOutcome,
  Unreachable,
  WaitTimeout,
} from "./errors.js";
export { fenced, Fences, TokenRefused } from "./fence.js";
