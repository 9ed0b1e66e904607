"""Tests faults that only some examples can have: a silent connection, and a loss between two jobs."""

from __future__ import annotations

import contextlib
import ctypes
import dataclasses
import json
import socket
import struct
import tempfile
import unittest
from pathlib import Path

from harness.host import Host
from harness.lab import Lab
from harness.main import load_table
from harness.row import Check, Row
from harness.stage import Stage

ROWS = {row.name: row for row in load_table()[0]}
HOLD_JAVA = ROWS["hold-java"]

SO_ATTACH_FILTER = 26
#: The BPF program `ret #0`, which drops every packet.
DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))


def losing_its_lock(row: Row) -> Row:
    """Returns a pipeline whose lock is released right after the step that acquires it."""

    async def command(host: Host) -> list[str]:
        command_line = await row.command(host)
        steps_file = Path(command_line[-1])
        steps = json.loads(steps_file.read_text())
        (index,) = [i for i, step in enumerate(steps) if "oarlock acquire" in Path(step["command"][-1]).read_text()]
        steps.insert(index + 1, steps[index] | {"command": ["oarlock", "release"]})
        steps_file.write_text(json.dumps(steps))
        return command_line

    return dataclasses.replace(row, command=command)


class ExampleTest(unittest.IsolatedAsyncioTestCase):
    async def start(self, row: Row) -> Stage:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # PostgreSQL runs as another user.
        directory.chmod(0o755)
        cleanup = await self.enterAsyncContext(contextlib.AsyncExitStack())
        lab = Lab(row, self.id(), directory, cleanup)
        await lab.start(1)
        return Stage(lab, is_short=True)


class PipelineTest(ExampleTest):
    async def test_job_does_not_run_after_the_pipeline_has_lost_its_lock(self) -> None:
        for name in ("github-pipeline", "gitlab-pipeline", "github-pull-request"):
            with self.subTest(name):
                stage = await self.start(losing_its_lock(ROWS[name]))
                (run,) = await stage.start_copies(1)
                run.order("finish")
                await stage.wait_for_exit(run)
                self.assertEqual((run.exit_code, stage.journal.entries()), (1, []))
                self.assertIn("is released", run.output)


class HeldConnectionTest(ExampleTest):
    async def test_program_stops_when_its_node_hangs(self) -> None:
        stage = await self.start(HOLD_JAVA)
        (holder,) = await stage.start_copies(1)
        await stage.wait_for_steps(holder, 1)

        stage.lab.cluster.nodes[0].pause()
        await stage.wait_for_exit(holder)
        self.assertEqual(holder.exit_code, 1)
        self.assertIn("the lock is lost", holder.output)

    async def test_balancer_frees_the_lock_of_a_dead_machine(self) -> None:
        stage = await self.start(dataclasses.replace(HOLD_JAVA, uses_balancer=True))
        client = self.enterContext(socket.create_connection(("127.0.0.1", stage.lab.http_port)))
        client.sendall(b"GET /v1/hold/reports/daily?owner=a&grace_ms=3000 HTTP/1.1\r\n")
        client.sendall(b"Host: 127.0.0.1\r\nAccept: text/plain\r\n\r\n")

        async def is_held() -> bool:
            return bool((await stage.lock())["holders"])

        async def is_free() -> bool:
            return not await is_held()

        await stage.wait("the lock is granted", is_held)
        # Like a machine without power, the client neither acknowledges nor closes.
        client.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(DROP_ALL)))
        await stage.wait("the lock is free", is_free, Check.NOT_FREED)
