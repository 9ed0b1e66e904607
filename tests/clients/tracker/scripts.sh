#!/usr/bin/env bash
# Typical uses of Tracker's locks with curl and jq: serializing deployments, migrations and nightly
# jobs, retrying, unlocking on exit, and finding and removing old locks.
#
#     tests/clients/tracker/scripts.sh http://127.0.0.1:7400
set -euo pipefail
api=$1/api/v1alpha1

fail() {
    echo "$*" >&2
    exit 1
}

# Prints the id of a new lock, or `null` if the service is already locked.
take() {
    curl -s -X POST "$api/lock" -H 'Content-Type: application/json' \
        -d "{\"service\": \"$1\", \"who\": \"$2\"}" | jq -r '.id'
}

unlock() {
    curl -s "$api/unlock/$1"
}

# A deployment excludes a second pipeline.
first=$(take production-deployment "pipeline 17")
[ "$first" != null ] || fail "the first deployment is refused"
[ "$(take production-deployment "pipeline 18")" = null ] || fail "two deployments at once"
[ "$(take database-migration "$(hostname)")" != null ] || fail "a migration waits for a deployment"
[ "$(curl -s "$api/lock/$first" | jq -r '.who')" = "pipeline 17" ] || fail "the lock does not say who has it"
[ "$(unlock "$first" | jq -r '.success')" = true ] || fail "the deployment does not unlock"

# A nightly job unlocks on exit, even if it fails.
bash -euc '
    id=$(curl -s -X POST "$0/lock" -d "{\"service\": \"nightly-report\"}" | jq -r .id)
    trap "curl -s \"$0/unlock/$id\" >/dev/null" EXIT
    false' "$api" && fail "the job has to fail"
night=$(take nightly-report again)
[ "$night" != null ] || fail "the trap has not unlocked"

# A configuration change retries until the lock is free.
(sleep 1 && unlock "$night" >/dev/null) &
for attempt in $(seq 60); do
    change=$(take nightly-report change)
    [ "$change" = null ] || break
    [ "$attempt" -lt 60 ] || fail "the retries found no free lock"
    sleep 0.5
done
wait

# Work under a time limit.
timeout 10 true
unlock "$change" >/dev/null

# Monitoring: no lock is older than an hour, and exactly one lock remains.
old() {
    curl -s "$api/locks/list" | jq -r ".locks[] | select(.createdAt < (now + $1 | todate)) | .id"
}
[ -z "$(old -3600)" ] || fail "a new lock is taken for an old one"
left=$(old 3600)
[ "$(wc -w <<<"$left")" = 1 ] || fail "the migration alone is left, not: $left"

# Removes the lock of a crashed holder.
unlock "$left" >/dev/null
[ "$(curl -s "$api/locks/list?per_page=10&page=1" | jq '.total')" = 0 ] || fail "a lock is left"
