#!/usr/bin/env bash
# Installs the TypeScript client outside the checkout, from a packed archive and from a git URL, and
# runs the first example of its README with `import` and with `require`.
. "$(dirname "${BASH_SOURCE[0]}")/../../support/prelude.sh"

require node npm git
use_binary
client=$PWD/clients/typescript

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
export npm_config_cache="$work/cache" npm_config_offline=true npm_config_audit=false npm_config_fund=false

archive=$(npm pack --silent "$client")

# npm cannot install a subdirectory of a repository, so this one has the package at its root, like
# the result of `git subtree split`.
cp -r "$client" repository
git -C repository init --quiet
git -C repository add .
git -C repository -c user.name=test -c user.email=test@example.invalid commit --quiet -m package

awk '/^```js$/ { inside = 1; next } inside && /^```$/ { exit } inside' "$client/README.md" >first.mjs
{
    sed -nE 's/^import (.*) from (.*);$/const \1 = require(\2);/p' first.mjs
    echo "(async () => { $(grep -v '^import ' first.mjs) })();"
} >first.cjs

cat >run.cjs <<'END'
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { startCluster } = require("oarlock/testing");

// Node 20.19 and later can require an ES module, which would hide a missing CommonJS entry point.
const flags = ["--no-experimental-require-module"].filter((it) => process.allowedNodeEnvironmentFlags.has(it));
startCluster().then(async (cluster) => {
  const env = { ...process.env, OARLOCK_ENDPOINTS: cluster.endpoints };
  for (const file of ["first.mjs", "first.cjs"]) {
    assert.match(String(execFileSync(process.execPath, [...flags, file], { env })), /fencing token \d+/);
  }
  await cluster.close();
});
END

for source in "$work/$archive" "git+file://$work/repository"; do
    project=$(mktemp -d -p "$work")
    cp first.mjs first.cjs run.cjs "$project"
    cd "$project"
    echo '{}' >package.json
    npm install --loglevel=error "$source" >/dev/null
    ls node_modules/oarlock/{LICENSE-APACHE,LICENSE-MIT,README.md,sql/postgresql.sql,sql/sqlite.sql} >/dev/null
    node run.cjs
    echo "ok: $source"
    cd "$work"
done
