// The conditions under which a call changes the cluster, on a clock that the test controls.

import assert from "node:assert/strict";
import { test } from "node:test";

import { ClusterBinding } from "../src/binding.js";
import { performance } from "../src/builtins.js";
import { Call } from "../src/call.js";
import { Connections } from "../src/connection.js";
import { Host } from "../src/lookup.js";
import { readSettings } from "../src/settings.js";
import { mockDns } from "./mock-node.js";

const [OWN, OTHER, THIRD] = ["a", "b", "c"].map((digit) => digit.repeat(32));
const TIMEOUT = 10_000;
/** The age at which a streak suffices. */
const STREAK = 9_000;

/** Starts a call at the time 0, which may take `span` milliseconds. */
function startCall(t, span, options = {}) {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const settings = readSettings({ endpoints: "127.0.0.1:1,127.0.0.1:2", ...options }, {});
  const binding = new ClusterBinding();
  binding.check({ "oarlock-cluster": OWN });
  const connections = new Connections(settings, binding);
  const { streak } = connections;
  const call = new Call(connections, TIMEOUT, span);
  return {
    call,
    streak,
    /** Records a rejection by `otherId` at each of the endpoints. */
    reject(at, { otherId = OTHER, endpoints = settings.endpoints } = {}) {
      now = at;
      for (const endpoint of endpoints) {
        streak.recordRejection(endpoint, "127.0.0.1", otherId);
      }
    },
    changesAt(at, running = []) {
      now = at;
      call.changeClusterIfReplaced(running);
      return binding.endReason !== "";
    },
    endpoints: settings.endpoints,
  };
}

test("ordinary call changes the cluster at its deadline", (t) => {
  const { call, reject, changesAt } = startCall(t, TIMEOUT);
  reject(5);
  assert.deepEqual([changesAt(TIMEOUT - 1), changesAt(TIMEOUT)], [false, true]);
  const reason = `the endpoints now belong to cluster ${OTHER}, not to cluster ${OWN}`;
  assert.equal(call.endReason, reason);
});

test("call that is shorter than the timeout never changes the cluster", (t) => {
  const { reject, changesAt } = startCall(t, TIMEOUT - 1);
  reject(0);
  assert.equal(changesAt(2 * TIMEOUT), false);
});

test("wait changes the cluster once the streak is old enough", (t) => {
  const { reject, changesAt } = startCall(t, Infinity);
  reject(60_000);
  assert.deepEqual([changesAt(60_000 + STREAK - 1), changesAt(60_000 + STREAK)], [false, true]);
});

test("time in a queue does not count as rejection", (t) => {
  const { reject, changesAt } = startCall(t, TIMEOUT);
  reject(TIMEOUT - STREAK + 1);
  assert.equal(changesAt(TIMEOUT), false);
});

test("streak from before a call does not shorten the call", (t) => {
  const { reject, changesAt } = startCall(t, Infinity);
  reject(-TIMEOUT);
  assert.deepEqual([changesAt(TIMEOUT - 1), changesAt(TIMEOUT)], [false, true]);
});

test("third cluster restarts the streak", (t) => {
  const { reject, changesAt } = startCall(t, Infinity);
  reject(0);
  reject(5_000, { otherId: THIRD });
  assert.deepEqual([changesAt(TIMEOUT), changesAt(5_000 + STREAK)], [false, true]);
});

for (const [duration, isKept] of [[999, true], [1_000, false]]) {
  test(`attempt that is stopped after ${duration} ms ${isKept ? "keeps" : "ends"} the streak`, (t) => {
    const { reject, changesAt, streak } = startCall(t, TIMEOUT);
    reject(0);
    streak.recordStopped(-duration);
    reject(5_000);
    assert.equal(changesAt(TIMEOUT), isKept);
  });
}

test("endpoint that has not rejected the call prevents a change", (t) => {
  const { reject, changesAt, endpoints } = startCall(t, TIMEOUT);
  reject(0, { endpoints: endpoints.slice(1) });
  assert.equal(changesAt(TIMEOUT), false);
});

test("silent attempt prevents a change, and one that has just started does not", (t) => {
  const { reject, changesAt } = startCall(t, Infinity);
  reject(0);
  assert.equal(changesAt(TIMEOUT, [{ startsAt: TIMEOUT - 1_000 }]), false);
  assert.equal(changesAt(TIMEOUT, [{ startsAt: TIMEOUT - 999 }]), true);
});

const v4 = (last) => ({ address: `127.0.0.${last}`, family: 4 });
const failure = () => Promise.reject(Object.assign(new Error("EAI_AGAIN"), { code: "EAI_AGAIN" }));

/** The results of the lookups after 127.0.0.1 has rejected the call, and whether they suffice. */
const LOOKUPS = {
  "current lookup": [[() => [v4(1)]], true],
  "untried ::1": [[() => [{ address: "::1", family: 6 }, v4(1)]], true],
  "untried IPv6 address": [[() => [{ address: "2001:db8::1", family: 6 }, v4(1)]], false],
  "untried address": [[() => [v4(1), v4(2)]], false],
  "lookup from before the last timeout": [[], false],
  "failure of the latest lookup": [[() => [v4(1)], failure], false],
};

for (const [name, [lookups, isEnough]] of Object.entries(LOOKUPS)) {
  for (const setting of ["endpoints", "proxy"]) {
    test(`${name} of the ${setting} ${isEnough ? "allows" : "prevents"} a change`, async (t) => {
      const results = [() => [v4(1)], ...lookups];
      mockDns(t, () => results.shift()());
      const { reject, changesAt } = startCall(t, Infinity, { [setting]: "http://nodes.test:1" });
      await Host.of("nodes.test").resolve();
      reject(5);
      while (results.length > 0) {
        await Host.of("nodes.test").resolve();
      }
      assert.equal(changesAt(TIMEOUT + 1), isEnough);
    });
  }
}
