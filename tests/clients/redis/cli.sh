#!/usr/bin/env bash
# redis-cli: runs the steps of published guides, each as a separate process, and checks their exact
# output.
set -euo pipefail

address=${OARLOCK_REDIS%%,*}
cli=(redis-cli -h "${address%:*}" -p "${address##*:}")
key=gitops:lock:provision:account:cluster
owner=$(cat /proc/sys/kernel/random/uuid)
release='if redis.call("get", KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call("del", KEYS[1])'
extend='if redis.call("get", KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call("expire", KEYS[1], ARGV[2])'

# The first argument is a pattern for the whole output of redis-cli, without the final newline.
prints() {
    local expected=$1 found
    shift
    found=$("${cli[@]}" "$@" 2>&1 && echo end) || true
    # shellcheck disable=SC2053
    if [[ $found != $expected$'\n'end ]]; then
        printf 'redis-cli %s\nexpected: %s\nfound:    %s\n' "$*" "$expected" "$found"
        exit 1
    fi
}

prints OK FLUSHDB
prints PONG PING
prints OK SET "$key" "$owner" NX EX 300
prints '' SET "$key" other NX EX 300
prints "$owner" GET "$key"
prints '@(300|29?)' TTL "$key"
prints 0 EVAL "$extend" 1 "$key" other 600
prints 1 EVAL "$extend" 1 "$key" "$owner" 600
prints "$key" KEYS 'gitops:lock:*'
prints "$key" --scan --pattern 'gitops:*'
prints 0 EVAL "$release" 1 "$key" other
prints 1 EVAL "$release" 1 "$key" "$owner"
prints 0 EVAL "$release" 1 "$key" "$owner"
prints '' GET "$key"
prints -2 TTL "$key"

prints OK SET "$key" "$owner"
prints -1 TTL "$key"
prints '' -n 1 KEYS '*'
prints OK -n 1 SET "$key" other NX
prints OK -n 1 FLUSHDB
prints "$owner" -3 GET "$key"
prints '' -3 SET "$key" other NX
prints 1 -3 DEL "$key"
prints 0 DEL "$key"

# Without a terminal, it measures for one second and prints minimum, maximum, mean and count.
prints '[0-9]* [0-9]* [0-9]*.[0-9][0-9] [1-9]*' --latency

locks=5000
seq "$locks" | sed "s/.*/SET pipe:& $owner NX EX 300\r/" | prints "*errors: 0, replies: $locks" --pipe
prints "$locks" DBSIZE
prints OK FLUSHDB
prints 0 DBSIZE
