#!/usr/bin/env bash
# Runs unmodified, pinned Redis lock clients against three nodes, and compares the replies of the
# nodes with those of a real Redis.
#
#     tests/clients/redis.sh [quick | client…]
#
# Nothing is skipped. Missing Debian packages are installed into the system, and everything else
# into the target directory. OARLOCK_REDIS=host:port[,host:port…] selects other servers, all of
# whose keys are deleted; the value `redis` starts a real Redis, which also passes.
#
# The client `kills` kills the leaders of its own cluster. OARLOCK_REDIS_KILLS=n selects the long
# run, with one kill every ten seconds.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

use_cluster --port REFERENCE_PORT --port SECOND_REDIS_PORT

# The packages of each Python client. The name without the version selects the test file.
declare -A python=(
    [redis-8.2.1]='redis==8.2.1'
    [redis-7.1.0]='redis==7.1.0'
    [redis-5.2.1]='redis==5.2.1'
    [redis-4.3.4]='redis==4.3.4 async-timeout==5.0.1 deprecated==1.3.1 packaging==26.4 wrapt==2.5.2'
    [redlock-1.0.8]='redlock-py==1.0.8 redis==5.2.1'
    [pottery-3.0.1]='pottery==3.0.1 redis==7.1.0 mmh3==5.3.2 typing-extensions==4.16.0'
    [aioredlock-0.7.3]='aioredlock==0.7.3 aioredis==1.3.1 hiredis==3.5.0 async-timeout==5.0.1 attrs==26.1.0'
    [redis_lock-1.3.0]='redis-lock-py==1.3.0 redis==8.2.1'
    [python_redis_lock-4.0.1]='python-redis-lock==4.0.1 redis==8.2.1'
    [dramatiq-2.2.1]='dramatiq==2.2.1 redis==8.2.1'
    [huey-3.5.5]='huey==3.5.5 redis==8.2.1'
    [walrus-0.9.8]='walrus==0.9.8 redis==8.2.1'
    [portalocker-4.5.0]='portalocker==4.5.0 redis==8.2.1'
    [java-8.2.1]='redis==8.2.1'
    [kills-8.2.1]='redis==8.2.1'
)
quick=(cli reference redis-8.2.1 redis-4.3.4 python_redis_lock-4.0.1 dramatiq-2.2.1 java-8.2.1 perl c kills-8.2.1)
all=("${quick[@]}" redis-7.1.0 redis-5.2.1 redlock-1.0.8 pottery-3.0.1 aioredlock-0.7.3 redis_lock-1.3.0 huey-3.5.5
    walrus-0.9.8 portalocker-4.5.0 ruby php node go)
case ${1-all} in
    all) clients=("${all[@]}") ;;
    quick) clients=("${quick[@]}") ;;
    *) clients=("$@") ;;
esac

tools=$target/redis-clients
tests=tests/clients/redis
use_venv redis pytest==9.2.0 iniconfig==2.3.1 packaging==26.4 pluggy==1.7.0 pygments==2.21.0

# Installs Debian packages, each given as name=version.
debian() {
    local package found missing=()
    for package in "$@"; do
        # dpkg also lists packages that are referenced but not installed, with an empty version.
        [ -n "$(dpkg-query -W -f '${Version}' "${package%=*}" 2>/dev/null)" ] || missing+=("${package%=*}")
    done
    if [ ${#missing[@]} -gt 0 ]; then
        install_debian "${missing[@]}"
    fi
    for package in "$@"; do
        found=$(dpkg-query -W -f '${Version}' "${package%=*}")
        [[ $found == *"${package#*=}"* ]] || fail "the tests are for $package, and $found is installed"
    done
}

# Installs Python packages into a subdirectory of the tools, unless they are already there.
pip() {
    local folder=$tools/$1
    shift
    [ "$(cat "$folder/packages" 2>/dev/null)" = "$*" ] && return
    rm -rf "$folder"
    pip_install "$venv/bin/python" --target "$folder" "$@"
    echo "$*" >"$folder/packages"
}

install() {
    local packages
    case $1 in
        cli | reference) ;;
        ruby) debian ruby-redis=4.8.0 ;;
        php)
            debian php-cli=8 php-redis=5.3.7 php-illuminate-cache=8.83 php-illuminate-redis=8.83 php-symfony-lock=5.4 \
                php-nrk-predis=1.1.10
            ;;
        perl) debian libredis-perl=2.000 ;;
        c) debian gcc=12 libc6-dev=2.36 libhiredis-dev=0.14.1 ;;
        go) require go && debian golang-github-gomodule-redigo-dev=1.8.3 ;;
        node) debian node-redis=4.5.1 ;;
        *)
            read -ra packages <<<"${python[$1]?there is no such client}"
            pip "$1" "${packages[@]}"
            ;;
    esac
}

run() {
    case $1 in
        cli) "$tests/cli.sh" ;;
        ruby) ruby "$tests/lease.rb" ;;
        php) php "$tests/lock.php" && php "$tests/symfony.php" ;;
        perl) perl "$tests/lock.pl" ;;
        c)
            gcc -Wall -Wextra -o "$work/lock" "$tests/lock.c" -lhiredis
            "$work/lock" "${OARLOCK_REDIS%%:*}" "$(sed 's/[^:]*:\([0-9]*\).*/\1/' <<<"$OARLOCK_REDIS")" "c:$$"
            ;;
        go) GO111MODULE=off GOPATH=/usr/share/gocode GOCACHE=$tools/go go run "$tests/lock.go" "go:$$" ;;
        node) NODE_PATH=/usr/share/nodejs node --test --test-reporter=spec "$tests/lock.js" ;;
        *) PYTHONPATH=$tools/$1:$PYTHONPATH "$venv/bin/python" -m pytest -q -rfEsP -p no:cacheprovider --disable-warnings \
            "$tests/test_${1%-*}.py" ;;
    esac
}

debian redis-tools=7.0.15
for client in "${clients[@]}"; do
    install "$client"
done

work=$(mktemp -d)
started=()
stop() {
    kill "${started[@]}" 2>/dev/null || true
    wait "${started[@]}" 2>/dev/null || true
    rm -rf "$work"
}
trap stop EXIT

# redis-check-rdb from Debian's redis-tools is the server binary, and selects its mode by its name.
real_redis() {
    ln -sf "$(command -v redis-check-rdb)" "$work/redis-server"
    "$work/redis-server" --bind 127.0.0.1 --port "$1" --save '' --dir "$work" >"$work/redis-$1.log" 2>&1 &
    started+=($!)
    timeout 300 sh -c 'until redis-cli -p "$0" ping >/dev/null 2>&1; do sleep 0.1; done' "$1" ||
        fail "Redis did not start: $(cat "$work/redis-$1.log")"
}

real_redis "$REFERENCE_PORT"
export OARLOCK_REFERENCE=127.0.0.1:$REFERENCE_PORT
case ${OARLOCK_REDIS-} in
    '') OARLOCK_REDIS=$REDIS_ENDPOINTS ;;
    redis)
        real_redis "$SECOND_REDIS_PORT"
        OARLOCK_REDIS=127.0.0.1:$SECOND_REDIS_PORT
        ;;
esac
export OARLOCK_REDIS

failed=()
for client in "${clients[@]}"; do
    SECONDS=0
    echo "== $client"
    run "$client" || failed+=("$client")
    echo "$client took $SECONDS s"
done
if [ ${#failed[@]} -gt 0 ]; then
    tail -n 20 "$work"/*.log
    fail "FAILED: the clients ${failed[*]}"
fi
