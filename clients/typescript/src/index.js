// What the package exports. Its types stand in index.d.ts.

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
