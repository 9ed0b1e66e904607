// Fallback to the accepted JWT while the cluster does not know the issuer's new signing key.
// The cases here need the client's internals. The conformance suite has the others.

import assert from "node:assert/strict";
import { mkdtempSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { Client, Refused } from "../src/index.mjs";
import { fallbackTimes, JwtFallback } from "../src/jwtfallback.js";
import { healthy, overrideTimeouts, problem, start } from "./mock-node.js";

/** A lifetime of one second. */
const CLAIMS = Buffer.from('{"iat":1000,"exp":1001}').toString("base64url");
const OLD = `eyJhbGciOiJSUzI1NiJ9.${CLAIMS}.signature-0`;
/** A JWT of another signing key. */
const NEW = `eyJhbGciOiJSUzI1NiIsImtpZCI6IjIifQ.${CLAIMS}.1`;
/** A JWT with the same header, and so the same key ID, as `OLD`. */
const SAME_ID = OLD.replace("signature-0", "signature-1");
const UNAUTHENTICATED = problem("unauthenticated", 401);
const HOUR = 3_600_000;

const tokenOf = ({ headers }) => headers.authorization.slice("Bearer ".length);
const accepts = (token) => (it) => tokenOf(it) === token ? healthy(it) : UNAUTHENTICATED;

/** Starts a node that accepts only `OLD`, and a client with these environment variables. */
async function setUp(t, variables) {
  overrideTimeouts(t, { hedgeDelay: HOUR });
  const original = { ...fallbackTimes };
  fallbackTimes.duration = HOUR;
  t.after(() => Object.assign(fallbackTimes, original));
  const node = await start(t, accepts(OLD));
  Object.assign(process.env, variables);
  const client = new Client({ endpoints: node.endpoint, timeout: 60 });
  Object.keys(variables).forEach((name) => delete process.env[name]);
  /** Sends one request, and returns the token of each attempt. */
  const presented = async () => {
    node.received.length = 0;
    await client.inspect("a");
    return node.received.map(tokenOf);
  };
  return { client, node, presented };
}

/** The same with `OLD` in a token file. `rotate` also makes the client reload the file. */
async function withFile(t) {
  const directory = mkdtempSync(join(tmpdir(), "oarlock-"));
  t.after(() => rmSync(directory, { recursive: true, force: true }));
  const write = (token) => {
    writeFileSync(join(directory, "next"), token);
    renameSync(join(directory, "next"), join(directory, "token"));
  };
  write(OLD);
  const found = await setUp(t, { OARLOCK_TOKEN_FILE: join(directory, "token") });
  const rotate = async (token) => {
    write(token);
    // A 403 triggers a reload, but no fallback.
    const { handler } = found.node;
    found.node.handler = () => problem("forbidden", 403);
    await assert.rejects(found.client.inspect("a"), Refused);
    found.node.handler = handler;
  };
  return { ...found, rotate };
}

test("latest JWT is presented after the fallback", async (t) => {
  const { node, presented, rotate } = await withFile(t);
  await rotate(NEW);
  assert.deepEqual(await presented(), [NEW, OLD]);
  assert.deepEqual(await presented(), [OLD]);
  fallbackTimes.duration = 0;
  node.handler = accepts(NEW);
  assert.deepEqual(await presented(), [NEW]);
});

test("unused JWT does not displace the accepted JWT", () => {
  // Each way to trigger a reload also presents the token, so this test needs no client.
  const tokens = new JwtFallback(OLD);
  tokens.replace(SAME_ID);
  tokens.replace(NEW);
  tokens.onNotAccepted(NEW);
  assert.equal(tokens.presented().value, OLD);
});
