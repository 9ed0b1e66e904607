#!/usr/bin/env bash
# Runs Tracker clients against three nodes: scripts with curl and jq, and a stock gRPC client
# without a proto file.
#
#     tests/clients/tracker.sh
#
# OARLOCK_BIN is the path of a prebuilt binary. Missing packages are installed into the target
# directory.
set -euo pipefail
exec </dev/null
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

packages='grpcio==1.86.1 grpcio-reflection==1.86.0'
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
tools=$target/tracker-clients
port=${OARLOCK_TRACKER_PORT:-27600}
export PYTHONDONTWRITEBYTECODE=1
if [ "$(cat "$tools/packages" 2>/dev/null)" != "$packages" ]; then
    rm -rf "$tools"
    if ! python3 -m venv "$tools" >/dev/null 2>&1; then
        apt-get update -qq
        apt-get install -y -qq --no-install-recommends python3-venv >/dev/null
        python3 -m venv "$tools"
    fi
    read -ra wanted <<<"$packages"
    "$tools/bin/pip" install --quiet --disable-pip-version-check --only-binary :all: "${wanted[@]}"
    echo "$packages" >"$tools/packages"
fi
[ -n "${OARLOCK_BIN-}" ] || cargo build --locked --quiet

log=$(mktemp)
"${OARLOCK_BIN:-$target/debug/oarlock}" dev --port-base "$port" >"$log" 2>&1 &
cluster=$!
trap 'kill $cluster 2>/dev/null; wait $cluster || true; rm -f "$log"' EXIT
for _ in $(seq 300); do
    grep -q 'is ready' "$log" && break
    kill -0 $cluster || { cat "$log"; exit 1; }
    sleep 0.1
done
tests/clients/tracker/scripts.sh "http://127.0.0.1:$port"
for node in 0 10 20; do
    "$tools/bin/python" tests/clients/tracker/grpc_client.py "127.0.0.1:$((port + node))"
done
echo "Tracker's scripts and gRPC clients work"
