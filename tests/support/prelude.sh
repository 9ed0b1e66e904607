# shellcheck shell=bash
# The start of every test script, which sources this file. It makes errors fatal, changes to the root
# of the repository, and sets `target`. It puts the package `testbed` on the PYTHONPATH, and the
# programs of `.ci/run tools` on the PATH.

set -euo pipefail
exec </dev/null

own_command=("$(realpath "$0")" "$@")
if [ -n "${OARLOCK_BIN-}" ]; then
    OARLOCK_BIN=$(realpath "$OARLOCK_BIN")
fi
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
mkdir -p "$target"
export PYTHONPATH=$PWD/tests/support
# Python caches its bytecode outside the checkout. It then ignores the bytecode that comes with the
# standard library, so the cache must be written even if the host has turned that off.
export PYTHONPYCACHEPREFIX=$target/bytecode
unset PYTHONDONTWRITEBYTECODE
PATH=$target/preferred/bin:$PATH:$target/tools/bin

fail() {
    echo "$*" >&2
    exit 1
}

# Usage: require PROGRAM…
require() {
    local program
    for program in "$@"; do
        command -v "$program" >/dev/null || fail "$program is missing; \`.ci/run tools\` installs it"
    done
}

# Exports OARLOCK_BIN, the binary under test. Builds it if the variable is not set.
use_binary() {
    if [ -z "${OARLOCK_BIN-}" ]; then
        cargo build --locked --quiet --bin oarlock
        OARLOCK_BIN=$target/debug/oarlock
    fi
    export OARLOCK_BIN
}

# Usage: use_cluster [OPTION…]. Starts the script again under `with-cluster`, which describes the
# options and the variables. The rest of the script then runs while the nodes are up.
use_cluster() {
    if [ "${SCRIPT_WITH_CLUSTER-}" != "${own_command[0]}" ]; then
        use_binary
        SCRIPT_WITH_CLUSTER=${own_command[0]} exec tests/support/with-cluster "$@" "${own_command[@]}"
    fi
}

# Usage: with_apt_lock COMMAND…. apt fails if it is already running, so concurrent scripts take turns.
with_apt_lock() {
    flock "$target/apt.lock" "$@"
}

# Usage: apt_get ARGUMENT…
apt_get() {
    with_apt_lock apt-get -o DPkg::Lock::Timeout=300 -qq "$@" >/dev/null
}

# Usage: install_debian PACKAGE…
install_debian() {
    apt_get update
    apt_get install -y --no-install-recommends "$@"
}

# Usage: pip_install PYTHON ARGUMENT…. All virtual environments share one pip, because installing pip
# takes longer than installing most of their packages.
pip_install() {
    local shared=$target/python-pip
    (
        flock 9
        if [ ! -x "$shared/bin/pip" ]; then
            python3 -c 'import ensurepip' 2>/dev/null || install_debian python3-venv
            python3 -m venv "$shared"
        fi
    ) 9>"$shared.lock"
    "$shared/bin/pip" --python "$1" install --quiet --no-compile --disable-pip-version-check "${@:2}"
}

# Usage: use_venv NAME PIP_ARGUMENT…. Sets `venv` to a virtual environment in the target directory,
# which is created again whenever the arguments or the version of Python change.
use_venv() {
    venv=$target/python-$1
    local wanted
    shift
    wanted="$(python3 --version) $*"
    (
        flock 9
        if [ "$(cat "$venv/arguments" 2>/dev/null)" != "$wanted" ]; then
            python3 -m venv --clear --without-pip "$venv"
            pip_install "$venv/bin/python" "$@"
            echo "$wanted" >"$venv/arguments"
        fi
    ) 9>"$venv.lock"
}
