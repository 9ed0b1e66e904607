#!/usr/bin/env bash
# Builds the Python package, installs it outside the checkout from a wheel and from a Git URL, and
# runs the README's first example with each.
. "$(dirname "${BASH_SOURCE[0]}")/../../support/prelude.sh"

use_binary
use_venv packages build==1.2.2 setuptools==80.9.0
root=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
unset PYTHONPATH

# A small repository with the files of the working tree: cloning the real one would be slow, and
# would omit uncommitted changes.
mkdir repository
git -C "$root" ls-files -z --cached --others --exclude-standard clients/python |
    tar -C "$root" --null --ignore-failed-read -T - -c | tar -C repository -x
git -C repository init --quiet
git -C repository add .
git -C repository -c user.name=test -c user.email=test@example.com commit --quiet -m client

# This builds the source distribution, and the wheel from that.
"$venv/bin/python" -m build --no-isolation --outdir dist repository/clients/python >build.log 2>&1 ||
    { cat build.log; exit 1; }
pip_install "$venv/bin/python" --no-index --target from-wheel dist/oarlock-*.whl
pip_install "$venv/bin/python" --no-index --no-build-isolation --target from-git \
    "git+file://$work/repository#subdirectory=clients/python"

awk '/^```python$/ { found = 1; next } found && /^```$/ { exit } found' \
    "$root/clients/python/README.md" >example.py
cat >check.py <<'PYTHON'
import os, runpy
from importlib import metadata

import oarlock
from oarlock.fence import POSTGRESQL, SQLITE
from oarlock.testing import DevCluster

package = metadata.distribution("oarlock")
assert oarlock.__file__.startswith(os.environ["PYTHONPATH"]), oarlock.__file__
assert package.version == oarlock.__version__ and not package.requires
files = {file.name for file in package.files}
assert {"LICENSE-APACHE", "LICENSE-MIT", "py.typed", "pytest_oarlock.py"} <= files, files
assert [(it.group, it.value) for it in package.entry_points] == [("pytest11", "pytest_oarlock")]
assert "oarlock_fence" in SQLITE.script and "oarlock_fence" in POSTGRESQL.script
with DevCluster() as cluster:
    os.environ["OARLOCK_ENDPOINTS"] = cluster.endpoint
    runpy.run_path("example.py")
PYTHON
for installed in from-wheel from-git; do
    # A binary built with fault injection refuses to start without OARLOCK_PROOF.
    OARLOCK_PROOF=1 PYTHONPATH=$work/$installed "$venv/bin/python" check.py | grep "fencing token"
done
