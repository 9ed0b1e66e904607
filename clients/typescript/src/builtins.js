// The Node modules and timers that the package uses.
//
// The source is CommonJS. When a bundler such as esbuild turns it into an ES module, `require` no
// longer exists at run time, so Node's own modules come from `process.getBuiltinModule` where Node
// has it (20.16 and later).
//
// Test frameworks replace the global timers and `performance` with fakes, but a lease keeps expiring
// in real time. The package therefore uses the functions below, and never the globals.

"use strict";

/** @type {(name: string) => undefined} Typed so that each result has the type of its `require`. */
const builtin = (name) => /** @type {any} */ (process).getBuiltinModule?.(name);

const { clearImmediate, clearTimeout, setImmediate, setTimeout } = builtin("node:timers") ??
  require("node:timers");
const { performance } = builtin("node:perf_hooks") ?? require("node:perf_hooks");
const childProcess = builtin("node:child_process") ?? require("node:child_process");
const crypto = builtin("node:crypto") ?? require("node:crypto");
const dns = builtin("node:dns") ?? require("node:dns");
const events = builtin("node:events") ?? require("node:events");
const fs = builtin("node:fs") ?? require("node:fs");
const fsPromises = builtin("node:fs/promises") ?? require("node:fs/promises");
const http = builtin("node:http") ?? require("node:http");
const https = builtin("node:https") ?? require("node:https");
const net = builtin("node:net") ?? require("node:net");
const os = builtin("node:os") ?? require("node:os");
const paths = builtin("node:path") ?? require("node:path");
const stream = builtin("node:stream") ?? require("node:stream");
const tls = builtin("node:tls") ?? require("node:tls");

module.exports = {
  childProcess,
  clearImmediate,
  clearTimeout,
  crypto,
  dns,
  events,
  fs,
  fsPromises,
  http,
  https,
  net,
  os,
  paths,
  performance,
  setImmediate,
  setTimeout,
  stream,
  tls,
};
