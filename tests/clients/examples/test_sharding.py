"""Tests how the workers of the sharding guide rebalance. Every fault hits one worker of each language."""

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


async def worker_command(host: Host) -> list[str]:
    """Alternates between the languages. The name of a worker is that of its host."""
    worker = sharding.python_worker if host.number % 2 else sharding.go_worker
    return await worker(host, host.name, {})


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
        self.lab = Lab(dataclasses.replace(sharding.ROWS[0], command=worker_command), self.id(), directory, cleanup)
        await self.lab.start(3)
        self.stage = Stage(self.lab, is_short=True)
        #: The worker and the token of the latest batch of each shard.
        self.grants: dict[int, tuple[str, int]] = {}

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

    async def test_only_necessary_shards_move(self) -> None:
        steady = await self.stage.start_copies(2)
        await self.expect_owners(steady, steady)

        joined = await self.stage.start_copies(4)
        await self.expect_owners(steady + joined, joined)

        # The next steps depend on watches that have resumed at other nodes.
        cluster = self.lab.cluster
        await in_thread((await in_thread(cluster.leader)).kill)
        await in_thread(cluster.leader)
        await in_thread(cluster.heal)
        await self.expect_owners(steady + joined, [])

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
        await self.expect_owners(paused, steady)

        await sharding.check_batches(self.lab)
        self.assertEqual(self.stage.final_violations(), [])
