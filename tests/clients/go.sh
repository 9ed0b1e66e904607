#!/usr/bin/env bash
# Lints the Go client and its test programs, and runs the client's tests.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

require go gofmt
use_binary

# The client reads these variables, which would override the settings of the tests.
for name in "${!OARLOCK_@}"; do
    if [ "$name" != OARLOCK_BIN ]; then
        unset "$name"
    fi
done
# A binary built with fault injection refuses to start without this variable.
export OARLOCK_PROOF=1
# The modules have no dependencies.
export GOPROXY=off GOTOOLCHAIN=local

for module in clients/go tests/clients/conformance/go tests/perf/storms/load; do
    unformatted="$(gofmt -l "$module")"
    if [ -n "$unformatted" ]; then
        printf 'run gofmt -w on these files:\n%s\n' "$unformatted" >&2
        exit 1
    fi
    (cd "$module" && go vet ./...)
done
cd clients/go
# Without -v, a package whose tests were skipped is reported as "ok". On Linux, all tests must run.
report=$(go test -count=1 -v ./...) || fail "$(grep -vE '^ *(=== |--- PASS)' <<<"$report")"
if grep -B1 -- '--- SKIP' <<<"$report"; then
    fail "these tests did not run"
fi
grep '^ok' <<<"$report"
