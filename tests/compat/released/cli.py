"""Checks that the CLI of a release works with the nodes of this build, at their highest feature level.

Usage: cli.py RELEASED_BINARY. OARLOCK_BIN names the binary of the nodes. The differential test pairs
each CLI with a node of its own build, so it cannot show that an upgrade keeps existing jobs working.
"""

import json
import subprocess
import sys
from pathlib import Path

from testbed.cluster import STABLE_TIMEOUTS, Cluster
from testbed.node import ENVIRONMENT
from testbed.waiting import TIMEOUT_S


def check(program: str, cluster: Cluster) -> None:
    def released(*arguments: str | Path) -> str:
        environment = ENVIRONMENT | cluster.admin_variables()
        command = [program, *map(str, arguments)]
        return subprocess.check_output(command, env=environment, text=True, timeout=TIMEOUT_S)

    cluster.oarlock("lock", "deploy/prod", "--until-unlocked", "--as", "anna")
    released("run", "nightly/report", "--", "true")
    assert "anna" in released("inspect", "deploy/prod")
    released("members", "list")
    released("status")

    # This is the nightly job of docs/operations/install.md.
    backups = cluster.directory / "backups"
    backups.mkdir()
    released("backup", backups, "--keep", "7")
    [backup] = backups.iterdir()
    summary = json.loads(cluster.oarlock("restore", backup, "--inspect", "--output", "json"))
    assert summary["locks"] >= 1, summary


def main() -> None:
    with Cluster(STABLE_TIMEOUTS) as cluster:
        cluster.start()
        cluster.wait_for_highest_level()
        check(sys.argv[1], cluster)
    print("ok: the released CLI works with this build")


if __name__ == "__main__":
    main()
