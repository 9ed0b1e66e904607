#!/usr/bin/env bash
# Fuzzes the HTTP API of a three-node cluster, based on its OpenAPI document (/openapi.json).
#
#     tests/clients/fuzz.sh [examples per operation] [seed]
#
# Fails on server errors, on statuses, content types and bodies that the document does not describe,
# and on invalid input that is accepted. Missing tools are installed into the target directory; if
# that fails, the run fails instead of being skipped. OARLOCK_BIN is the path of a prebuilt binary.
set -euo pipefail
exec </dev/null
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

examples=${1:-30}
seed=${2:-1}
version=4.32.5
target=${CARGO_TARGET_DIR:-target}
port=${OARLOCK_FUZZ_PORT:-27400}

oarlock=${OARLOCK_BIN:-$target/debug/oarlock}
[ -n "${OARLOCK_BIN-}" ] || cargo build --locked --quiet
tools=$target/fuzz-tools
if ! "$tools/bin/schemathesis" --version 2>/dev/null | grep -qF "$version"; then
    rm -rf "$tools"
    if ! python3 -m venv "$tools" >/dev/null 2>&1; then
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends python3-venv >/dev/null
        python3 -m venv "$tools"
    fi
    "$tools/bin/pip" install --quiet --disable-pip-version-check "schemathesis==$version"
fi

work=$(mktemp -d)
"$oarlock" dev --port-base "$port" >"$work/dev.log" 2>&1 &
dev=$!
stop() {
    kill "$dev" 2>/dev/null || true
    wait "$dev" 2>/dev/null || true
    rm -rf "$work"
}
trap stop EXIT

url=http://127.0.0.1:$port
for attempt in $(seq 300); do
    curl -fsS "$url/readyz" >/dev/null 2>&1 && break
    if [ "$attempt" = 300 ] || ! kill -0 "$dev" 2>/dev/null; then
        cat "$work/dev.log"
        echo "the cluster did not come up"
        exit 1
    fi
    sleep 0.1
done

# Once the first access token exists, every request needs one. Create it here, or the fuzzer would
# create it and then get only 401 responses.
OARLOCK_ACCESS_TOKEN=$("$oarlock" tokens init --endpoint "$url" 2>/dev/null)
export OARLOCK_ACCESS_TOKEN

"$tools/bin/schemathesis" --config-file tests/clients/schemathesis.toml run "$url/openapi.json" \
    --url "$url" --seed "$seed" --max-examples "$examples" --generation-database none --no-color

for node in 0 10 20; do
    status=$(curl -s -o /dev/null -w '%{http_code}' "http://127.0.0.1:$((port + node))/readyz")
    if [ "$status" != 200 ]; then
        echo "the node at port $((port + node)) is not ready after the run: $status"
        exit 1
    fi
done
