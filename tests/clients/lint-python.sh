#!/usr/bin/env bash
# Lints all Python in this repository, and type-checks the projects that are listed below.
. "$(dirname "${BASH_SOURCE[0]}")/../support/prelude.sh"

# mypy needs the types of pytest for the client's pytest plugin.
use_venv tools ruff==0.17.7 mypy==2.4.1 pytest==9.2.0

formatted=(clients/python cluster/package docs/site jepsen tests/clients/{conformance,examples,hosts,late_requests,restarts}
    tests/{compat,deploy,perf,support})
typed=(clients/python cluster/package docs/site tests/clients/{conformance,examples}
    tests/compat/{differential,released} tests/deploy/package tests/perf/{counts,figures,noisy_neighbour} tests/support)

export RUFF_NO_CACHE=true
"$venv/bin/ruff" check --quiet "${formatted[@]}" tests/clients tests/it/api/clients
"$venv/bin/ruff" format --quiet --check "${formatted[@]}"

# mypy would treat a directory on the PYTHONPATH as an installed package, and want a marker file there.
export MYPYPATH=$PYTHONPATH
unset PYTHONPATH
for project in "${typed[@]}"; do
    (cd "$project" && "$venv/bin/mypy" --cache-dir="$venv/mypy-cache")
done
