"""Checks that one team's mistake does not affect another team on the same cluster.

A noisy team without quotas makes each mistake in turn at the leader. Meanwhile, a quiet team acquires
and releases a lock there, and then uses each resource that a mistake could have exhausted. The run
fails if the quiet team gets an error, its median acquire takes more than three times as long as on the
idle cluster, an election occurs, or `oarlock usage` does not show the noisy team as the largest user.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import math
import resource
import statistics
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

from connection import CONNECTION_ERRORS
from mistakes import MISTAKES, Mistake, load, scheduled_freeze, terraform_state
from teams import Team, add_team, largest_user, leadership, remove_team
from testbed import Cluster, Settings, eventually

RATIO_MAX = 3
#: The number of acquires in one measurement, and the time between them.
SAMPLES, QUICK_SAMPLES, SAMPLE_INTERVAL_S = 400, 20, 0.02
MEASUREMENT_MAX_S = 60
#: The time limit for a load to reach its size.
RAMP_UP_MAX_S = 200
OPEN_FILES_MIN = 12_000
#: A small connection limit lets a small leak reach it. The long election timeout tolerates a busy host.
QUICK_SETTINGS: Settings = {"connections_max": 300, "election_timeout_min_ms": 2_000, "election_timeout_max_ms": 3_000}
ROW = "{:<18} {:>9} {:>9} {:>6} {:>6} {:>9}  {}"


@dataclass
class Result:
    """The observations during one mistake."""

    median_ms: float = math.inf
    steps: int = 0
    elections: int = 0
    largest_user: str = "unknown"
    errors: list[str] = field(default_factory=list)

    @contextlib.contextmanager
    def attempt(self, action: str) -> Iterator[None]:
        """Records a failure of the enclosed requests as an error."""
        try:
            yield
        except CONNECTION_ERRORS as error:
            self.errors.append(f"{action}: {error!r}")


async def measure(team: Team, samples: int, result: Result) -> None:
    """Measures the median latency of an acquire."""
    latencies_ms = []
    deadline = time.monotonic() + MEASUREMENT_MAX_S
    with contextlib.closing(team.http()) as http:
        for number in range(samples):
            if time.monotonic() > deadline:
                break
            with result.attempt("acquire and release"):
                start = time.monotonic()
                response = await http.http("POST", f"/v1/locks/{team.name}/{number}", {"owner": "me", "ttl_ms": 60_000})
                latencies_ms.append((time.monotonic() - start) * 1_000)
                (await http.http("DELETE", f"/v1/leases/{response.json()['lease_id']}")).json()
            await asyncio.sleep(SAMPLE_INTERVAL_S)
    result.median_ms = statistics.median(latencies_ms or [math.inf])


async def deploy(team: Team, build: int) -> int:
    """Acquires and releases a lock with a build number, and returns the status of the acquire."""
    with contextlib.closing(team.http()) as http:
        body = {"owner": "me", "ttl_ms": 60_000, "build": build}
        response = await http.http("POST", f"/v1/locks/{team.name}/deploy", body)
        if response.status == 200:
            (await http.http("DELETE", f"/v1/leases/{response.json()['lease_id']}")).json()
        return response.status


async def use_shared_resources(team: Team, result: Result) -> None:
    """Uses each shared resource once, on a new connection."""
    with result.attempt("run a Redis script"), contextlib.closing(team.redis()) as redis:
        reply = await redis.redis("EVAL", "return redis.call('set', KEYS[1], 1, 'px', 1000)", "1", f"{team.name}:key")
        if reply != "+OK":
            raise OSError(reply)
    with result.attempt("deploy an old build"):
        if (status := await deploy(team, 1)) != 412:
            raise OSError(f"status {status} instead of 412")
    posts: list[tuple[str, str, object]] = [
        ("save a Terraform state", f"/terraform/{team.name}/state", terraform_state(100_000)),
        ("freeze", "/v1/freezes", {"name": f"{team.name}/frozen/", "owner": "me", "for_ms": 60_000}),
        ("schedule a freeze", "/v1/freezes", scheduled_freeze(f"{team.name}/frozen/")),
    ]
    for action, path, body in posts:
        with result.attempt(action), contextlib.closing(team.http()) as http:
            (await http.http("POST", path, body)).json()


async def run_mistake(cluster: Cluster, mistake: Mistake, is_quick: bool) -> Result:
    """Runs one mistake with two new teams."""
    result = Result()
    size = mistake.quick if is_quick else mistake.full
    leader, term = leadership(cluster)
    noisy = add_team(f"noisy-{mistake.name}", leader)
    quiet = add_team(f"quiet-{mistake.name}", leader)
    await deploy(quiet, 2)
    with load(mistake, noisy, size) as steps:
        with result.attempt("start the load"):
            eventually(f"the load has made {size.steps} steps", lambda: steps() >= size.steps, RAMP_UP_MAX_S)
        await measure(quiet, QUICK_SAMPLES if is_quick else SAMPLES, result)
        with result.attempt("read the usage"):
            result.largest_user = largest_user(cluster, leader, mistake.resource)
        await use_shared_resources(quiet, result)
        result.steps = steps()
    result.elections = leadership(cluster)[1] - term
    remove_team(noisy, cluster)
    remove_team(quiet, cluster)
    return result


async def run_all(cluster: Cluster, mistakes: list[Mistake], is_quick: bool) -> list[str]:
    """Prints one row for each mistake, and returns the failures."""
    baseline = Result()
    team = add_team("baseline", leadership(cluster)[0])
    await measure(team, QUICK_SAMPLES if is_quick else SAMPLES, baseline)
    remove_team(team, cluster)
    failures = [f"baseline: {error}" for error in baseline.errors[:3]]
    print(ROW.format("mistake", "times", "median ms", "ratio", "errors", "elections", "largest user"))
    print(ROW.format("none", 0, f"{baseline.median_ms:.1f}", "1.0", len(baseline.errors), "-", "-"), flush=True)
    for mistake in mistakes:
        result = await run_mistake(cluster, mistake, is_quick)
        ratio = result.median_ms / baseline.median_ms
        user = f"{result.largest_user} ({mistake.resource})"
        cells = (result.steps, f"{result.median_ms:.1f}", f"{ratio:.1f}", len(result.errors), result.elections, user)
        print(ROW.format(mistake.name, *cells), flush=True)
        problems = result.errors[:3]
        if ratio > RATIO_MAX and not is_quick:
            problems.append(f"the median acquire takes {ratio:.1f} times as long; the limit is {RATIO_MAX}")
        if result.elections:
            problems.append("an election occurred")
        if result.largest_user != f"noisy-{mistake.name}":
            problems.append(f"`oarlock usage` names {user}")
        failures += [f"{mistake.name}: {problem}" for problem in problems]
    return failures


def run(program: str, mistakes: list[Mistake], is_quick: bool) -> list[str]:
    """Runs the benchmark on a new cluster with access control and an audit log."""
    settings: Settings = {"surfaces": ["terraform"], **(QUICK_SETTINGS if is_quick else {})}
    with Cluster(settings, program=program) as cluster:
        for node in cluster.nodes:
            node.settings["audit_file"] = str(node.data_dir.with_suffix(".audit"))
        cluster.start()
        cluster.create_admin_token()
        cluster.wait_for_highest_level()
        return asyncio.run(run_all(cluster, mistakes, is_quick))


def main() -> int:
    """Returns 1 if a check fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="the oarlock binary")
    parser.add_argument("--quick", action="store_true", help="use small loads, and do not judge latency")
    parser.add_argument("--only", action="append", choices=[it.name for it in MISTAKES], help="make only this mistake")
    arguments = parser.parse_args()
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= open_files < OPEN_FILES_MIN and not arguments.quick:
        parser.error(f"the connection leaks need {OPEN_FILES_MIN} open files, but the limit is {open_files}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    mistakes = [it for it in MISTAKES if arguments.only is None or it.name in arguments.only]
    failures = run(arguments.program, mistakes, arguments.quick)
    for failure in failures:
        print(f"FAILED {failure}", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
