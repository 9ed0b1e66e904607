#!/usr/bin/env bash
# Lints all Python in this repository, and type-checks the projects that are listed below.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

# mypy needs the types of pytest for the client's pytest plugin, and those of redis-py for tests/compat/ordinary.
use_venv tools ruff==0.17.7 mypy==2.4.1 pytest==9.2.0 redis==8.2.1

projects=(clients/python cluster/package docs/site jepsen tests)
export RUFF_NO_CACHE=true
"$venv/bin/ruff" check --quiet "${projects[@]}"
"$venv/bin/ruff" format --quiet --check "${projects[@]}"

# mypy would treat a directory on the PYTHONPATH as an installed package, and want a marker file there.
export MYPYPATH=$PYTHONPATH:$PWD/cluster/package
unset PYTHONPATH

# Usage: check_types FOLDER PATH…. Each folder is checked separately, because their modules share names.
check_types() {
    (cd "$1" && "$venv/bin/mypy" --strict --cache-dir="$venv/mypy-cache" "${@:2}")
}
check_types clients/python src
check_types docs/site build.py
check_types tests/clients/conformance suite
check_types tests/clients/examples harness
check_types tests/support . with-cluster
MYPYPATH=$MYPYPATH:$PWD/clients/python/src check_types tests/compat/ordinary .
for folder in cluster/package tests/compat/{differential,released} tests/perf/{compare,counts,features,figures,noisy_neighbour,rewrites,storms}; do
    check_types "$folder" .
done
