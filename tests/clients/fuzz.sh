#!/usr/bin/env bash
# Fuzzes the HTTP API of a three-node cluster, based on its OpenAPI document (/openapi.json).
#
#     tests/clients/fuzz.sh [examples per operation] [seed]
#
# Fails on server errors, on statuses, content types and bodies that the document does not describe,
# on invalid input that is accepted, and if a node is not ready afterwards.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

# Once the first access token exists, every request needs one. It is created here, or the fuzzer would
# create it and then get only 401 responses.
use_cluster --admin-token
use_venv fuzz schemathesis==4.32.5

url=http://${OARLOCK_ENDPOINTS%%,*}
"$venv/bin/schemathesis" --config-file tests/clients/schemathesis.toml run "$url/openapi.json" \
    --url "$url" --max-examples "${1:-30}" --seed "${2:-1}" --generation-database none --no-color
