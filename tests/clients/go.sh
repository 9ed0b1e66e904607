#!/usr/bin/env bash
# Lints the Go client and its test programs, and runs the client's tests. OARLOCK_BIN is the path of
# the binary; without it, tests that need a cluster are skipped.
set -euo pipefail
exec </dev/null
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# The client reads these variables, which would override the settings of the tests.
for name in "${!OARLOCK_@}"; do
    if [ "$name" != OARLOCK_BIN ]; then
        unset "$name"
    fi
done
# The modules have no dependencies.
export GOPROXY=off GOTOOLCHAIN=local

for module in clients/go tests/clients/conformance/go jepsen/hold/go; do
    unformatted="$(gofmt -l "$module")"
    if [ -n "$unformatted" ]; then
        printf 'run gofmt -w on these files:\n%s\n' "$unformatted" >&2
        exit 1
    fi
    (cd "$module" && go vet ./...)
done
cd clients/go
go test -count=1 ./...
