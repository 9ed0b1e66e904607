// The CommonJS entry point. Types and documentation are in index.d.ts.
//
// index.mjs re-exports these objects, so a process that uses both `require` and `import` has one set
// of classes and one connection budget.

"use strict";

const { Client } = require("./client.js");
const {
  LockHeld,
  LockLost,
  NotHeld,
  OarlockError,
  Refused,
  SettingsError,
  UnknownOutcome,
  Unreachable,
  WaitTimeout,
} = require("./errors.js");
const { fenced, Fences, TokenRefused } = require("./fence.js");
const { lockName } = require("./names.js");
const { fencedTransaction, sqlFence } = require("./sql.js");

const version = "0.6.0";

module.exports = {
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
};
