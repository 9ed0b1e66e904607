// JWTs as tokens, and the ID token of GitHub Actions. The conformance suite tests its fetches.

import assert from "node:assert/strict";
import { test } from "node:test";

import { BACKOFF_MAX, FETCH_TIMEOUT } from "../src/idtoken.js";
import { Client } from "../src/index.mjs";
import { readSettings } from "../src/settings.js";
import { problem, start } from "./mock-node.js";

/** A lifetime of one second, at a time that is unrelated to the local clock. */
const CLAIMS = Buffer.from('{"iat":1000,"exp":1001}').toString("base64url");
const GITHUB = {
  ACTIONS_ID_TOKEN_REQUEST_URL: "https://token.ci.example/token?v=2",
  ACTIONS_ID_TOKEN_REQUEST_TOKEN: "request-secret",
  OARLOCK_AUDIENCE: "oarlock:a/b &c",
};

const jwt = (number) => `eyJhbGciOiJSUzI1NiJ9.${CLAIMS}.signature-${number}`;

test("JWT is extracted from surrounding text", () => {
  const token = `\ufeff# for CI\r\nTOKEN='${jwt(0)}'\r\n`;
  assert.equal(readSettings({ token }, GITHUB).token, jwt(0));
});

test("JWT in the wrong place is not quoted", () => {
  const names = ["endpoints", "ca", "timeout", "proxy", "audience"];
  for (const options of [jwt(0), ...names.map((name) => ({ [name]: jwt(0) }))]) {
    assert.throws(() => new Client(options), (error) => !error.stack.includes("signature"));
  }
});

test("unusable audience is explained", () => {
  const read = (variables) => () => readSettings({}, { OARLOCK_AUDIENCE: "a", ...variables });
  assert.throws(read({}), /works only in a GitHub Actions job/);
  assert.throws(read({ GITHUB_ACTIONS: "true" }), /add `permissions: id-token: write`/);
  assert.throws(read({ OARLOCK_ACCESS_TOKEN: "a" }), /conflicts with a token/);
});

test("NO_PROXY exempts the token service", () => {
  const proxy = (no_proxy) =>
    readSettings({}, { ...GITHUB, HTTPS_PROXY: "proxy:3128", no_proxy }).source.idToken.proxy?.text;
  const lists = ["a, .CI.example", "*", "i.example"];
  assert.deepEqual(lists.map(proxy), [undefined, undefined, "proxy:3128"]);
});

test("ID token is fetched soon after an issuer outage", () => {
  assert.ok(FETCH_TIMEOUT + BACKOFF_MAX < 10_000);
});

test("JWT in a rejection is masked", async (t) => {
  const revoked = problem("unauthenticated", 401, { detail: `${jwt(0)} is revoked` });
  const client = new Client({ endpoints: (await start(t, () => revoked)).endpoint });
  await assert.rejects(client.acquire("a"), (it) => it.problem.detail === "[JWT] is revoked");
});
