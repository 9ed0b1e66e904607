"""The rows whose size is that of the cluster's state: its locks, or its Redis keys."""

import contextlib
import functools
import os
import pty
import re
import shlex
import statistics
import subprocess
import termios
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from bed import Bed, Cost, Scenario, find_program, process_of, row, run
from connections import Http, Redis, check, check_equal
from meter import Meter, commands_cpu_s, process_cpu_s
from tab import Tab, throttled
from testbed import ENVIRONMENT, HOST, Cluster, Node, eventually, reserve_port

#: The default page size of the API and the CLI.
LIMIT = 100
#: The number of random names that a busy cluster changes between two queries.
CHANGES = 1_000
#: Free locks in the history per held lock. At the large size, they fill the ring with its 65,536 grants, and
#: put more than 100,000 locks into the archive.
PAST_LOCKS_PER_HELD = 1.8


def choose_changed(bed: Bed, names: list[str]) -> list[str]:
    return bed.rng.sample(names, min(len(names), CHANGES))


def after_many_changes(bed: Bed, change: Callable[[], object], work: Callable[[], object]) -> float:
    """Measures `work` after each call of `change`, whose writes take longer to settle than a single one."""

    def prepare() -> None:
        change()
        time.sleep(10 * bed.plan.settle_s)

    return bed.nodes.cost(work, prepare=prepare)


class Locks(Scenario):
    """Held locks under ten prefixes, and more free locks in the history, of which a few have failed."""

    unit, sizes, quick_sizes = "locks", (1_000, 100_000), (LIMIT, 2 * LIMIT)

    def __init__(self, bed: Bed) -> None:
        super().__init__(bed)
        self.teams = [bed.word() for _ in range(10)]
        self.failed = self.new_names(bed.rng.randint(3, 9))
        self.small_prefix = f"{bed.word()}/"
        self.past: list[str] = []

    def new_names(self, count: int) -> list[str]:
        return [f"{self.bed.rng.choice(self.teams)}/{self.bed.rng.randbytes(8).hex()}" for _ in range(count)]

    def grow(self, size: int) -> None:
        held = self.new_names(size - self.size)
        finished = self.new_names(round(len(held) * PAST_LOCKS_PER_HELD))
        self.bed.acquire_all(held)
        for first in range(0, len(finished), 1_000):
            self.bed.release_all(self.bed.acquire_all(finished[first : first + 1_000]))
        self.bed.release_all(self.bed.acquire_all([f"{self.small_prefix}{number}" for number in range(10)]))
        self.bed.acquire_all(self.failed)
        for name in self.failed:
            self.bed.http.call("DELETE", f"/v1/locks/{name}?all=true&lock_delay_ms=0")

        self.held, self.finished = self.bed.rng.choice(held), finished.pop()
        self.past += finished
        self.tab = Tab(held=size, failed=len(self.failed))
        self.acquire_alone = functools.cache(lambda: self.acquire_beside([]))

    def after_change(self, work: Callable[[], object]) -> Cost:
        """Changes one lock before each query. That is nearly the best case, as the node rereads only 64 locks."""
        return Cost(self.bed.nodes.cost(work, prepare=lambda: self.bed.pair(self.new_names(1)[0])))

    def after_changes(self, work: Callable[[], object]) -> Cost:
        """Changes 1,000 locks before each query. They have a history already, so the number of locks stays."""

        def change() -> None:
            self.bed.release_all(self.bed.acquire_all(choose_changed(self.bed, self.past)))

        return Cost(after_many_changes(self.bed, change, work))

    @row("memory/node", is_linear=True)
    def memory(self) -> Cost:
        """Resident memory of a follower, which serves no queries."""
        return Cost(process_of(self.bed.cluster.follower()).memory_mib() * 2**20)

    @row("ui/first-load", is_linear=True)
    def first_load(self) -> Cost:
        """The first page load after all locks were created."""
        return Cost(self.bed.nodes.once(lambda: self.tab.load(self.bed.http)))

    @row("cli/first-list-on-terminal", is_linear=True)
    def cli_first_list_on_terminal(self) -> Cost:
        """The first `oarlock list` on a terminal, at a node that has served no query."""
        cluster = self.bed.cluster
        node = next(node for node in cluster.nodes if node not in (self.bed.leader, cluster.follower()))
        return Cost(self.bed.nodes.once(lambda: self.check_list(self.run_on_terminal(node, "list"))))

    @row("memory/node-with-tab", is_linear=True)
    def memory_with_tab(self) -> Cost:
        """Resident memory of the leader, after a page load."""
        self.tab.load(self.bed.http)
        return Cost(process_of(self.bed.leader).memory_mib() * 2**20)

    @row("ui/load")
    def load(self) -> Cost:
        """The API requests of a page load."""
        return self.after_change(lambda: self.tab.load(self.bed.http))

    @row("ui/refresh")
    def refresh(self) -> Cost:
        """The overview, the count of failures and the timeline, after one lock has changed."""
        return self.after_change(lambda: self.tab.refresh(self.bed.http))

    @row("ui/overview")
    def overview(self) -> Cost:
        """The list of the default page."""
        return self.after_change(lambda: self.tab.overview(self.bed.http))

    @row("ui/failed-count")
    def failed_count(self) -> Cost:
        """The count of failures."""
        return self.after_change(lambda: self.tab.failed_count(self.bed.http))

    @row("ui/timeline")
    def timeline(self) -> Cost:
        """An update of the timeline."""
        return self.after_change(lambda: self.tab.timeline(self.bed.http))

    @row("ui/search", is_linear=True)
    def search(self) -> Cost:
        """A search that finds one lock."""
        return self.after_change(lambda: self.tab.search(self.bed.http, self.held))

    @row("http/pair")
    def pair(self) -> Cost:
        """A pair of one client."""
        return Cost(self.bed.nodes.cost(lambda: self.bed.pair(self.name)))

    @row("http/list")
    def list_page(self) -> Cost:
        """A page of 100 locks."""
        return Cost(self.bed.nodes.cost(lambda: check_equal(len(self.get("/v1/locks", "locks")), LIMIT)))

    @row("http/inspect")
    def inspect(self) -> Cost:
        """The holders of a lock."""
        return Cost(self.bed.nodes.cost(lambda: check_equal(len(self.get(f"/v1/locks/{self.held}", "holders")), 1)))

    @row("http/dry-run")
    def dry_run(self) -> Cost:
        """A dry run for a held lock."""

        def work() -> None:
            response = self.bed.http.call("POST", f"/v1/locks/{self.held}?dry_run=true", self.bed.lease)
            check_equal([obstacle["type"] for obstacle in response["obstacles"]], ["held"])

        return Cost(self.bed.nodes.cost(work))

    @row("http/history")
    def history(self) -> Cost:
        """The history of a lock."""
        path = f"/v1/history/{self.finished}"
        return Cost(self.bed.nodes.cost(lambda: check_equal(len(self.get(path, "grants")), 1)))

    @row("http/timeline-of-lock")
    def timeline_of_lock(self) -> Cost:
        """The timeline of one lock."""
        path = f"/v1/history?lock={self.finished}"
        return self.after_change(lambda: check_equal(len(self.get(path, "grants")), 1))

    @row("http/timeline-of-prefix")
    def timeline_of_prefix(self) -> Cost:
        """The timeline of a prefix with ten locks."""
        path = f"/v1/history?prefix={self.small_prefix}"
        return self.after_change(lambda: check(len(self.get(path, "grants")) >= 10, "the timeline lacks grants"))

    @row("http/metrics")
    def metrics(self) -> Cost:
        """`/v1/metrics`, which has up to 5,000 locks, after one lock has changed."""
        return self.after_change(lambda: self.scrape(self.bed.http))

    @row("http/acquire-beside-tab", peer="no tab")
    def acquire_beside_tab(self) -> Cost:
        """The leader during one acquire, while a tab follows the events."""
        self.tab.load(self.bed.http)
        alone_s = self.acquire_alone()
        with Http(self.bed.leader.endpoint) as watch:
            watch.open_stream(("GET", "/v1/watch?prefix=", None))
            return Cost(self.acquire_beside([throttled(*resource) for resource in self.tab.resources()]), alone_s)

    @row("http/acquire-beside-overviews", peer="no queries")
    def acquire_beside_overviews(self) -> Cost:
        """The leader during one acquire, while a client requests overviews without a break."""
        return Cost(self.acquire_beside([self.tab.overview]), self.acquire_alone())

    @row("http/acquire-beside-metrics", peer="no queries")
    def acquire_beside_metrics(self) -> Cost:
        """The leader during one acquire, while a client requests `/v1/metrics` without a break."""
        return Cost(self.acquire_beside([self.scrape]), self.acquire_alone())

    @row("cli/list")
    def cli_list(self) -> Cost:
        """`oarlock list` into a pipe."""
        return self.after_change(lambda: self.check_list(self.bed.oarlock("list")))

    @row("cli/list-on-terminal")
    def cli_list_on_terminal(self) -> Cost:
        """`oarlock list` on a terminal, where it also shows the last runs."""
        return self.after_change(lambda: self.check_list(self.run_on_terminal(self.bed.leader, "list")))

    @row("cli/inspect")
    def cli_inspect(self) -> Cost:
        """`oarlock inspect`."""
        return self.command(["inspect", self.held], self.bed.owner)

    @row("cli/why")
    def cli_why(self) -> Cost:
        """`oarlock why`."""
        return self.command(["why", self.held], self.bed.owner, status=1)

    @row("cli/history")
    def cli_history(self) -> Cost:
        """`oarlock history`."""
        return self.command(["history", self.finished], self.bed.owner)

    @row("cli/timeline")
    def cli_timeline(self) -> Cost:
        """`oarlock history / --timeline`."""
        return self.command(["history", "/", "--timeline"], f"({'|'.join(self.teams)})/")

    # These rows come last, because they add thousands of grants to the ring.

    @row("ui/refresh-busy")
    def refresh_busy(self) -> Cost:
        """The requests of `ui/refresh`, after 1,000 random locks have changed."""
        return self.after_changes(lambda: self.tab.refresh(self.bed.http))

    @row("http/metrics-busy")
    def metrics_busy(self) -> Cost:
        """`/v1/metrics`, after 1,000 random locks have changed."""
        return self.after_changes(lambda: self.scrape(self.bed.http))

    def get(self, path: str, field: str) -> list[object]:
        return list(self.bed.http.call("GET", path)[field])

    def scrape(self, http: Http) -> None:
        check(http.get("/v1/metrics").count(b"\noarlock_lock_held{") >= LIMIT, "locks are missing in the metrics")

    def check_list(self, output: str) -> None:
        shown = [line for line in output.splitlines() if any(f"{team}/" in line for team in self.teams)]
        check(len(shown) >= LIMIT, f"locks are missing in the list: {output}")

    def command(self, arguments: list[str], pattern: str, status: int = 0) -> Cost:
        """Measures the nodes during a command, whose output must contain a match of `pattern`."""

        def work() -> None:
            output = self.bed.oarlock(*arguments, status=status)
            check(re.search(pattern, output), f"`oarlock {shlex.join(arguments)}` printed {output:.300}")

        return Cost(self.bed.nodes.cost(work))

    def run_on_terminal(self, node: Node, *arguments: str) -> str:
        screen, terminal = pty.openpty()
        termios.tcsetwinsize(terminal, (50, 200))
        command = [self.bed.cluster.program, *arguments]
        environment = ENVIRONMENT | {"OARLOCK_ENDPOINTS": node.endpoint, "TERM": "xterm"}
        output = b""
        with subprocess.Popen(command, env=environment, stdout=terminal, stderr=terminal) as process:
            os.close(terminal)
            # Linux reports the end of the output as an error.
            with open(screen, "rb", buffering=0) as file, contextlib.suppress(OSError):
                while chunk := file.read(65_536):
                    output += chunk
        check(process.returncode == 0, f"{command} failed: {output!r}")
        return output.decode()

    def acquire_beside(self, readers: list[Callable[[Http], float | None]]) -> float:
        """Returns the mean CPU time of the leader between the request and the response of an acquire.

        A median would hide the few acquires that wait for a long query.

        Each reader repeats on its own connection, and may return the seconds to wait before its next call.
        """
        bed, pid, is_done = self.bed, process_of(self.bed.leader).pid, threading.Event()

        def repeat(read: Callable[[Http], float | None]) -> None:
            with Http(bed.leader.endpoint) as http:
                while not is_done.wait(read(http) or 0):
                    pass

        used_s = []
        with ThreadPoolExecutor() as threads:
            tasks = [threads.submit(repeat, read) for read in readers]
            try:
                # With these intervals, the acquires span the longest interval of the UI.
                for _ in range(3 if bed.plan.is_quick else 150):
                    time.sleep(bed.plan.settle_s * bed.rng.random())
                    before_s = process_cpu_s(pid)
                    lease = bed.http.call("POST", f"/v1/locks/{self.name}", bed.lease)
                    used_s.append(process_cpu_s(pid) - before_s)
                    bed.http.call("DELETE", f"/v1/leases/{lease['lease_id']}")
            finally:
                is_done.set()
            for task in tasks:
                task.result()
        return statistics.mean(used_s)


class Keys(Scenario):
    """The same keys in the cluster and in Redis. A few of them have a rare prefix."""

    unit, sizes, quick_sizes = "keys", (1_000, 100_000), (20, 100)

    def __init__(self, bed: Bed) -> None:
        super().__init__(bed)
        self.prefixes = [bed.word() for _ in range(10)]
        self.rare_keys = sorted(f"{self.name}:{bed.word()}" for _ in range(10))
        self.all_keys: list[str] = []
        self.backup_file = bed.cluster.directory / "backup"

    def grow(self, size: int) -> None:
        rng = self.bed.rng
        keys = [] if self.size else list(self.rare_keys)
        keys += [f"{rng.choice(self.prefixes)}:{rng.randbytes(8).hex()}" for _ in range(size - self.size - len(keys))]
        self.all_keys += keys
        commands = [("SET", key, rng.randbytes(16).hex(), "NX", "EX", "86400") for key in keys]
        for address in (self.bed.redis_address, self.bed.peer_redis[0].address):
            with Redis(address) as redis:
                redis.pipeline(commands, "OK")

    @row("redis/keys", peer="Redis", is_linear=True)
    def keys(self) -> Cost:
        """`KEYS *`."""
        return self.bed.beside_redis(lambda redis: check_equal(len(set(redis.call("KEYS", "*"))), self.size))

    @row("redis/keys-prefix", peer="Redis")
    def keys_prefix(self) -> Cost:
        """`KEYS rare:*`, which finds ten keys."""
        pattern = f"{self.name}:*"
        return self.bed.beside_redis(lambda redis: check_equal(sorted(redis.call("KEYS", pattern)), self.rare_keys))

    @row("redis/scan-prefix", peer="Redis")
    def scan_prefix(self) -> Cost:
        """A complete `SCAN MATCH rare:* COUNT 1000`."""

        def scan(redis: Redis) -> None:
            cursor, keys = "", set()
            while cursor != "0":
                cursor, page = redis.call("SCAN", cursor or "0", "MATCH", f"{self.name}:*", "COUNT", "1000")
                keys.update(page)
            check_equal(sorted(keys), self.rare_keys)

        return self.bed.beside_redis(scan)

    @row("redis/dbsize", peer="Redis")
    def dbsize(self) -> Cost:
        """`DBSIZE`, after 1,000 random keys were deleted and set again."""
        server, meter = self.bed.peer_redis
        with Redis(self.bed.redis_address) as own, Redis(server.address) as peer:

            def change() -> None:
                keys = choose_changed(self.bed, self.all_keys)
                own.pipeline([("DEL", key) for key in keys], 1)
                own.pipeline([("SET", key, self.bed.owner, "NX", "EX", "86400") for key in keys], "OK")

            own_s = after_many_changes(self.bed, change, lambda: self.check_size(own))
            # Redis returns a counter, so changes do not affect its cost.
            return Cost(own_s, meter.cost(lambda: self.check_size(peer)))

    @row("cli/backup", peer="Redis `SAVE`", is_linear=True)
    def backup(self) -> Cost:
        """`oarlock backup`, in the nodes and the CLI."""
        both = Meter(self.bed.plan, lambda: self.bed.nodes.busy_s() + commands_cpu_s())
        own_s = both.cost(self.write_backup, prepare=lambda: self.bed.pair(self.name))
        return Cost(own_s, self.bed.peer_redis[1].cost(self.save_redis))

    @row("cli/restore", is_linear=True)
    def restore(self) -> Cost:
        """`oarlock restore`, in the CLI."""
        self.write_backup()
        with Cluster(size=1) as copy:
            command = ["restore", str(self.backup_file), "--config", str(copy.node(1).write_config()), "--drill"]
            used_s = self.bed.commands.once(lambda: run(copy.program, *command))
            copy.heal()
            copy.oarlock("thaw", "--restore")
            with Redis(f"{HOST}:{copy.node(1).redis_port}") as redis:
                self.check_size(redis)
        return Cost(used_s)

    @row("node/restart", peer="Redis", is_linear=True)
    def restart(self) -> Cost:
        """A follower, from its start until it is ready."""
        follower = self.bed.cluster.follower()
        check_equal(follower.stop(), 0)
        follower.start()
        eventually("the follower is ready", lambda: follower.request("GET", "/readyz").status == 200)
        used_s = process_cpu_s(process_of(follower).pid)
        with Redis(f"{HOST}:{follower.redis_port}") as redis:
            self.check_size(redis)
        return Cost(used_s, self.restart_redis())

    def check_size(self, redis: Redis) -> None:
        check_equal(redis.call("DBSIZE"), self.size)

    def write_backup(self) -> None:
        output = self.bed.oarlock("backup", self.backup_file, "--replace")
        check(f" {self.size} " in output.replace(",", ""), f"the backup does not have {self.size} keys: {output}")

    def save_redis(self) -> str:
        """Writes a snapshot, and returns its directory."""
        with Redis(self.bed.peer_redis[0].address) as redis:
            check_equal(redis.call("SAVE"), "OK")
            return str(redis.call("CONFIG", "GET", "dir")[1])

    def restart_redis(self) -> float:
        """Returns the CPU time in which a second Redis loads a snapshot of the first."""
        port = reserve_port(self.bed.cleanup)
        options = ["--bind", HOST, "--port", str(port), "--dir", self.save_redis(), "--save", ""]
        command = ["setpriv", "--pdeathsig", "KILL", find_program("redis-server"), *options]

        def has_loaded() -> bool:
            with Redis(f"{HOST}:{port}") as redis:
                return "\nloading:0" in redis.call("INFO", "persistence") and redis.call("DBSIZE") == self.size

        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                eventually("Redis has loaded its snapshot", has_loaded)
                return process_cpu_s(process.pid)
            finally:
                process.kill()
