"""Overloads a new cluster in several ways, beside clients that hold a lock each.

A storm fails if a holder loses its lock, the cluster holds a needless election, a request fails, or the
clients open many more connections than their work needs. The nodes share one core, and the clients have
the others.
"""

import argparse
import contextlib
import functools
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from testbed import HOST, ONE_THREAD, Cluster

HOLDERS = 200
#: The time after which a holder whose renewals fail has reported its loss. It is the default TTL.
TTL_S = 30
FLOOD_CONNECTIONS = 500
#: The outcome that all requests of each flood must have.
FLOOD_OUTCOMES = {
    "redis": "+OK",
    "redis-local": "+PONG",
    "http-invalid": "400",
    "hyper-invalid": "400",
    "multiplexed": "200",
    "multiplexed-invalid": "400",
}


class Storm:
    """A cluster, the load generator, and the problems that have been found."""

    def __init__(self, cluster: Cluster, load: subprocess.Popen[str]) -> None:
        self.cluster = cluster
        self.problems: list[str] = []
        self._load = load

    def step(self, *words: object) -> dict[str, int]:
        """Runs a step of load/main.go, and returns its counts other than the lost locks."""
        assert self._load.stdin is not None
        assert self._load.stdout is not None
        print(*words, file=self._load.stdin, flush=True)
        counts: dict[str, int] = json.loads(self._load.stdout.readline())
        self.expect_at_most("lost locks", counts.pop("lost"), 0)
        return counts

    def expect_at_most(self, what: str, value: float, limit: float) -> None:
        """Records a problem if the value exceeds the limit."""
        if value > limit:
            self.problems.append(f"{what}: {value:g}, expected at most {limit:g}")

    def expect_only(self, outcome: str, counts: dict[str, int]) -> None:
        """Records a problem unless all requests had this outcome."""
        if set(counts) != {outcome}:
            self.problems.append(f"outcomes: {counts}, expected only {outcome}")

    @contextlib.contextmanager
    def measure(self, clients: int, connections_per_client_max: float, elections: int = 0) -> Iterator[None]:
        """Counts the elections and the connections of the block, and of the TTL that follows it."""
        term, connections, started_at = self._term(), accepted_connections(), time.monotonic()
        yield
        duration_s = time.monotonic() - started_at
        self.step("wait", TTL_S)

        per_client = (accepted_connections() - connections) / clients
        terms = self._term() - term
        print(f"  {duration_s:.1f} s, {per_client:.2f} connections per client, {terms} elections")
        self.expect_at_most("connections per client", per_client, connections_per_client_max)
        self.expect_at_most("elections", terms, elections)

    def _term(self) -> int:
        return int(self.cluster.get("/v1/cluster")["term"])


def accepted_connections() -> int:
    """Returns the number of TCP connections that were accepted in this network namespace."""
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line[:4] == "Tcp:")
    return int(values[names.index("PassiveOpens")])


def handshakes(storm: Storm, jobs: int = 700) -> None:
    """Jobs start within one second. Each handshake takes a node 5 ms."""
    storm.step("hold", HOLDERS)
    with storm.measure(HOLDERS + jobs, connections_per_client_max=4):
        storm.expect_only("succeeded", storm.step("jobs", jobs, 1))


def flood(kind: str, storm: Storm, duration_s: int = 20) -> None:
    """Connections to the leader send deep pipelines."""
    storm.step("hold", HOLDERS)
    leader = storm.cluster.leader()
    port = leader.redis_port if kind.startswith("redis") else leader.port
    with storm.measure(HOLDERS + FLOOD_CONNECTIONS, connections_per_client_max=2):
        counts = storm.step("flood", kind, f"{HOST}:{port}", FLOOD_CONNECTIONS, duration_s)
        print("  per second:", {outcome: count // duration_s for outcome, count in counts.items()})
    storm.expect_only(FLOOD_OUTCOMES[kind], counts)


def failover(storm: Storm, holders: int = 5_000) -> None:
    """The leader is killed, and all holders are connected to it."""
    first = storm.cluster.nodes[0]
    if storm.cluster.leader() is not first:
        storm.cluster.oarlock("transfer", str(first.id))
    storm.step("hold", holders)
    with storm.measure(holders, connections_per_client_max=4, elections=2):
        first.kill()


#: Each storm, with the arguments of `openssl req` that select the nodes' key. Without them, TLS is off.
STORMS: dict[str, tuple[Callable[[Storm], None], str | None]] = {
    "handshakes": (handshakes, "-newkey rsa:4096"),
    **{kind: (functools.partial(flood, kind), None) for kind in FLOOD_OUTCOMES},
    "failover": (failover, "-newkey ec -pkeyopt ec_paramgen_curve:P-256"),
}


def create_certificates(directory: Path, key_options: str) -> None:
    """Creates a CA, and one certificate that all nodes use."""

    def request(options: str) -> None:
        command = f"openssl req -x509 -nodes -days 2 {options}".split()
        subprocess.run(command, cwd=directory, capture_output=True, check=True)

    request("-newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=ca -keyout ca.key -out ca.crt")
    request(
        f"{key_options} -subj /CN=node -CA ca.crt -CAkey ca.key -keyout node.key -out node.crt "
        f"-addext basicConstraints=critical,CA:FALSE -addext subjectAltName=IP:{HOST}"
    )


def run_storm(name: str, load_program: str, cores: list[int]) -> list[str]:
    """Runs one storm on a new cluster, and returns its problems."""
    run, key_options = STORMS[name]
    with contextlib.ExitStack() as cleanup:
        pki, settings = None, dict(ONE_THREAD)
        if key_options is not None:
            pki = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            create_certificates(pki, key_options)
            settings |= {"tls_cert": f"{pki}/node.crt", "tls_key": f"{pki}/node.key"}

        # Child processes inherit the cores of this one.
        os.sched_setaffinity(0, cores[:1])
        cluster = cleanup.enter_context(Cluster(settings, pki=pki))
        cluster.start()
        os.sched_setaffinity(0, cores[1:])

        pipe = subprocess.PIPE
        load = subprocess.Popen([load_program], env=cluster.admin_variables(), stdin=pipe, stdout=pipe, text=True)
        storm = Storm(cluster, cleanup.enter_context(load))
        cleanup.callback(load.kill)
        run(storm)
        return list(dict.fromkeys(storm.problems))


def main() -> int:
    """Runs the storms that the arguments name, and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("load_program", help="the program in the folder `load`")
    parser.add_argument("storms", nargs="*", help=f"any of {', '.join(STORMS)}; the default is all")
    arguments = parser.parse_args()
    if unknown := set(arguments.storms) - set(STORMS):
        parser.error(f"unknown storms: {', '.join(sorted(unknown))}")
    cores = sorted(os.sched_getaffinity(0))
    if not cores[1:]:
        parser.error("the test needs two cores")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    has_failed = False
    for name in arguments.storms or STORMS:
        print(name, flush=True)
        for problem in run_storm(name, arguments.load_program, cores):
            print(f"  FAILED: {problem}", flush=True)
            has_failed = True
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
