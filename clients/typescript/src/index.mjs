// The ES module entry point. It re-exports the objects of the CommonJS entry point.

export {
  Client,
  fenced,
  fencedTransaction,
  Fences,
  LockHeld,
  LockLost,
  lockName,
  NotHeld,
  OarlockError,
  Refused,
  SettingsError,
  sqlFence,
  TokenRefused,
  UnknownOutcome,
  Unreachable,
  version,
  WaitTimeout,
} from "./index.js";
