"""The rows that measure clients: the libraries, with the programs of ../compare, and the start of the CLI."""

import functools
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import libraries
from bed import Cost, Scenario, find_program, row, run
from connections import check, check_equal
from libraries import Program
from meter import Meter, process_cpu_s
from results import ETCD, GO, OARLOCK, PYTHON_ASYNCIO, PYTHON_THREADS, REDIS, TYPESCRIPT, MeasurementError
from testbed import ENVIRONMENT, eventually

TYPESCRIPT_LIBRARY = libraries.SOURCES.parents[3] / "clients/typescript/src/index.mjs"


@functools.cache
def build_programs() -> list[Program]:
    libraries.check_toolchains()
    directory = Path(os.environ["CARGO_TARGET_DIR"], "compare-libraries")
    return libraries.build_programs(directory, libraries.install_peers(directory))


def find_library(language: str, system: str) -> Program:
    for program in build_programs():
        if (program.language, program.system) == (language, system):
            return program
    raise MeasurementError(f"the {system} client for {language} could not be installed")


class Libraries(Scenario):
    """Workers that share one client, each with its own lock."""

    unit, sizes, quick_sizes = "workers", (1, 32), (2,)

    @row("python/pair", peer="redis-py")
    def python(self) -> Cost:
        """A pair with threads, in the client."""
        return self.compare(PYTHON_THREADS, REDIS)

    @row("python/asyncio-pair", peer="redis-py")
    def asyncio(self) -> Cost:
        """A pair with asyncio, in the client."""
        return self.compare(PYTHON_ASYNCIO, REDIS)

    @row("go/pair", peer="redigo")
    def go(self) -> Cost:
        """A pair, in the client."""
        return self.compare(GO, REDIS)

    @row("go/pair-beside-etcd", peer="etcd's clientv3")
    def go_beside_etcd(self) -> Cost:
        """A pair, in the client."""
        return self.compare(GO, ETCD)

    @row("typescript/pair", peer="node-redis")
    def typescript(self) -> Cost:
        """A pair, in the client."""
        return self.compare(TYPESCRIPT, REDIS)

    def compare(self, language: str, peer: str) -> Cost:
        server = self.bed.peer_etcd if peer == ETCD else self.bed.peer_redis[0]
        own_s = self.pair_cost(find_library(language, OARLOCK), self.bed.leader.endpoint)
        return Cost(own_s, self.pair_cost(find_library(language, peer), server.address))

    def pair_cost(self, program: Program, address: str) -> float:
        length_ms = 0 if self.bed.plan.is_quick else 700
        job = {"system": program.system.lower(), "address": address, "prefix": f"{self.name}/", "workers": self.size}
        job |= {"warmup_ms": length_ms, "duration_ms": length_ms}
        output = run(*program.command, json.dumps(job), variables=program.variables)
        return float(json.loads(output)["client_cpu_us"]) / 1e6


class HeldLocks(Scenario):
    """One client that keeps its locks alive."""

    unit, sizes, quick_sizes = "held locks", (100, 1_000), (3,)

    @row("python/renewal")
    def python(self) -> Cost:
        """An automatic renewal, in the client and the nodes."""
        return self.renewal(PYTHON_ASYNCIO)

    @row("go/renewal")
    def go(self) -> Cost:
        """An automatic renewal, in the client and the nodes."""
        return self.renewal(GO)

    @row("typescript/renewal")
    def typescript(self) -> Cost:
        """An automatic renewal, in the client and the nodes."""
        return self.renewal(TYPESCRIPT)

    def renewal(self, language: str) -> Cost:
        """Measures one TTL, in which a library renews each lock three times."""
        bed, program, prefix = self.bed, find_library(language, OARLOCK), f"{self.bed.word()}/"
        ttl_s, length_s = (3_600, 0) if bed.plan.is_quick else (2, 2)
        job = {"system": "oarlock", "address": bed.leader.endpoint, "prefix": prefix, "workers": self.size}
        job |= {"warmup_ms": 0, "duration_ms": 0, "ttl_s": ttl_s, "hold_s": 600}

        def count_held() -> int:
            check(client.poll() is None, f"the program for {language} has exited")
            return int(bed.http.call("GET", f"/v1/overview?prefix={prefix}&limit=1")["held"])

        command = ["setpriv", "--pdeathsig", "KILL", *program.command, json.dumps(job)]
        with subprocess.Popen(command, env=ENVIRONMENT | program.variables) as client:
            try:
                eventually("the client holds its locks", lambda: count_held() == self.size)
                # The locks of the previous client expire meanwhile.
                time.sleep(length_s)
                both = Meter(bed.plan, lambda: bed.nodes.busy_s() + process_cpu_s(client.pid))
                used_s = both.once(lambda: time.sleep(length_s))
                check_equal(count_held(), self.size)
            finally:
                client.kill()
        return Cost(used_s / (3 * self.size))


class StartUp(Scenario):
    """Commands, including the processes that they start."""

    @row("cli/run", peer="`etcdctl lock`")
    def cli_run(self) -> Cost:
        """`oarlock run X -- true`, in the CLI."""
        etcdctl = [find_program("etcdctl"), f"--endpoints={self.bed.peer_etcd.address}", "lock", self.name, "true"]
        return Cost(self.run_cost(), self.bed.commands.cost(lambda: run(*etcdctl)))

    @row("cli/run-beside-flock", peer="`flock`")
    def cli_run_beside_flock(self) -> Cost:
        """`oarlock run X -- true`, in the CLI."""
        file = self.bed.cluster.directory / self.name
        return Cost(self.run_cost(), self.bed.commands.cost(lambda: run("flock", file, "true")))

    @row("cli/version", peer="`etcdctl version`")
    def version(self) -> Cost:
        """`oarlock --version`, in the CLI."""
        own_s = self.bed.commands.cost(lambda: check_equal(self.bed.oarlock("--version").split()[0], "oarlock"))
        return Cost(own_s, self.bed.commands.cost(lambda: run(find_program("etcdctl"), "version")))

    @row("python/import", peer="redis-py")
    def python_import(self) -> Cost:
        """An interpreter that only imports the library."""

        def cost(system: str) -> float:
            # The warm-up compiles the modules, as an installation does.
            variables = {"PYTHONPYCACHEPREFIX": os.environ["PYTHONPYCACHEPREFIX"]}
            variables["PYTHONPATH"] = find_library(PYTHON_THREADS, system).variables["PYTHONPATH"]
            code = f"from {system.lower()} import {'Client' if system == OARLOCK else 'Redis'}"
            return self.bed.commands.cost(lambda: run(sys.executable, "-c", code, variables=variables))

        return Cost(cost(OARLOCK), cost(REDIS))

    @row("typescript/import", peer="node-redis")
    def typescript_import(self) -> Cost:
        """A Node.js that only imports the library."""
        variables = find_library(TYPESCRIPT, REDIS).variables
        own_s = self.bed.commands.cost(lambda: run("node", TYPESCRIPT_LIBRARY))
        return Cost(own_s, self.bed.commands.cost(lambda: run("node", "-e", "require('redis')", variables=variables)))

    def run_cost(self) -> float:
        name = self.bed.word()
        used_s = self.bed.commands.cost(lambda: self.bed.oarlock("run", name, "--", "true"))
        check_equal(
            {grant["how"] for grant in self.bed.http.call("GET", f"/v1/history/{name}")["grants"]}, {"released"}
        )
        return used_s
