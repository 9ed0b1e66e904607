"""Tests how the workers of the sharding guide rebalance. Every fault hits one worker of each language.

On a slow machine, a failover can outlast the TTL of the guide, and shards then move as documented. Only the workers
whose locks must expire therefore have that TTL, and no step expects their tokens to stay the same.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import signal
import tempfile
import unittest
from collections.abc import Iterable
from pathlib import Path

from harness import postgres
from harness.host import Host
from harness.lab import Lab
from harness.stage import Stage
from rows import sharding
from testbed import in_thread

SHARDS = 24
#: Replacements that raise the TTL and the timeout of a transaction to an hour.
LONG_TTL = {"24, 30": "24, 3600", "timeout=30s": "timeout=3600s"}


def assignment(workers: Iterable[Host]) -> dict[int, str]:
    """Returns the owner of each shard by the rule of the guide."""
    names = [worker.name for worker in workers]
    return {
        shard: max((hashlib.sha256(f"{name}/{shard}".encode()).hexdigest(), name) for name in names)[1]
        for shard in range(SHARDS)
    }


class ShardingTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # PostgreSQL runs as another user.
        directory.chmod(0o755)
        cleanup = await self.enterAsyncContext(contextlib.AsyncExitStack())
        row = dataclasses.replace(sharding.ROWS[0], command=self.worker_command)
        self.lab = Lab(row, self.id(), directory, cleanup)
        await self.lab.start(3)
        self.stage = Stage(self.lab, is_short=True)
        #: The worker and the token of the latest batch of each shard.
        self.grants: dict[int, tuple[str, int]] = {}
        #: The settings of the next workers to start.
        self.has_long_ttl = True
        self.variables: dict[str, str] = {}

    async def worker_command(self, host: Host) -> list[str]:
        """Alternates between the languages. The name of a worker is that of its host."""
        worker = sharding.python_worker if host.number % 2 else sharding.go_worker
        command = await worker(host, host.name, LONG_TTL if self.has_long_ttl else {})
        host.variables |= self.variables
        return command

    async def expect_owners(self, workers: list[Host], gained_or_lost_by: list[Host]) -> None:
        """Waits until these workers process all shards, and checks that no other shard has a new token."""
        expected, earlier = assignment(workers), self.grants
        self.assertEqual(set(expected.values()), {worker.name for worker in workers}, "each worker has a shard")
        last_id = int(await postgres.query(self.lab, "SELECT coalesce(max(id), 0) FROM batches"))
        latest = f"SELECT DISTINCT ON (shard) shard, worker, token FROM batches WHERE id > {last_id}"

        async def has_settled() -> bool:
            lines = (await postgres.query(self.lab, f"{latest} ORDER BY shard, id DESC")).split()
            rows = (line.split("|") for line in lines)
            self.grants = {int(shard): (worker, int(token)) for shard, worker, token in rows}
            return {shard: worker for shard, (worker, _) in self.grants.items()} == expected

        try:
            await self.stage.wait(f"the owners are {expected}", has_settled, stated_s=sharding.TTL_S)
            changed = {worker.name for worker in gained_or_lost_by}
            for shard, grant in earlier.items():
                if changed.isdisjoint({grant[0], expected[shard]}):
                    self.assertEqual(self.grants[shard], grant, f"shard {shard} has moved")
        except Exception as error:
            error.add_note(f"latest batches: {self.grants}\n{self.stage.describe()}")
            raise

    async def stop(self, workers: list[Host]) -> None:
        for worker in workers:
            await self.stage.send_sigterm(worker)
            self.assertEqual(worker.exit_code, 0, worker.output)

    async def fail_over(self) -> None:
        cluster = self.lab.cluster
        await in_thread((await in_thread(cluster.leader)).kill)
        await in_thread(cluster.leader)
        await in_thread(cluster.heal)

    async def outlast_client_timeout(self, workers: list[Host]) -> None:
        """Keeps the cluster down until a request of each worker has timed out."""

        def timeouts(worker: Host) -> int:
            return worker.output.count("keeping the current shards")

        earlier = {worker: timeouts(worker) for worker in workers}
        await in_thread(self.lab.cluster.kill)
        await self.stage.wait("all workers time out", lambda: all(timeouts(it) > earlier[it] for it in workers))
        await in_thread(self.lab.cluster.heal)

    async def expect_failure(self, workers: list[Host], message: str) -> None:
        for worker in workers:
            await self.stage.wait_for_exit(worker)
            self.assertEqual(worker.exit_code, 1, worker.output)
            self.assertIn(message, worker.output.lower())

    async def test_only_necessary_shards_move(self) -> None:
        steady = await self.stage.start_copies(2)
        await self.expect_owners(steady, steady)

        failing = await self.stage.start_copies(2)
        await self.expect_owners(steady + failing, failing)

        # These steps overlap, because a worker in Python waits 30 s for its database.
        self.variables = {"PGPORT": str(self.lab.reserve_port())}
        without_database = await self.stage.start_copies(2)
        self.variables = {}
        await self.fail_over()
        await self.outlast_client_timeout(steady + failing)
        await self.expect_failure(without_database, "connection refused")
        await self.expect_owners(steady + failing, [])

        # This step also depends on watches that have resumed after the outage.
        names = tuple(worker.name for worker in failing)
        await postgres.query(self.lab, f"ALTER TABLE batches ADD CHECK (worker NOT IN {names}) NOT VALID")
        await self.expect_failure(failing, "violates check constraint")
        await self.expect_owners(steady, failing)

        self.has_long_ttl = False
        joined = await self.stage.start_copies(4)
        await self.expect_owners(steady + joined, joined)

        # A kill and a pause share one step, because each takes a TTL.
        killed, paused = joined[:2], joined[2:]
        for worker in killed:
            worker.terminate(signal.SIGKILL, whole_group=True)
        for worker in paused:
            worker.signal_all(signal.SIGSTOP)
        await self.expect_owners(steady, joined)

        for worker in paused:
            worker.signal_all(signal.SIGCONT)
        await self.expect_owners(steady + paused, paused)

        await self.stop(steady)
        await self.expect_owners(paused, steady + paused)

        await sharding.check_batches(self.lab)
        self.assertEqual(self.stage.final_violations(), [])
