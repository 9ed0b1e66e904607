"""The client next to libraries that replace threads, clocks or the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import freezegun
import pytest
import time_machine
import trio

from oarlock import AsyncClient, Client, LockLost, WaitTimeout
from oarlock.testing import DevCluster, FakeCluster
from testbed import markdown

HERE = Path(__file__).parent
#: The timeout of every wait, in seconds. It is generous, for slow hosts.
TIMEOUT = 120

Freeze = Callable[[str], contextlib.AbstractContextManager[object]]
FREEZERS: dict[str, Freeze] = {
    "freezegun": freezegun.freeze_time,
    "time-machine": lambda date: time_machine.travel(date, tick=False),
}


@pytest.mark.parametrize("when", ["before-import", "after-import", "after-use"])
@pytest.mark.parametrize("library", ["gevent", "eventlet"])
@pytest.mark.usefixtures("oarlock_cluster")
def test_client_works_under_monkey_patching(library: str, when: str) -> None:
    command = [sys.executable, str(HERE / "green_program.py"), library, when]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert ended.returncode == 0, ended.stderr
    assert "Traceback" not in ended.stderr


@pytest.mark.parametrize("freeze", FREEZERS.values(), ids=FREEZERS)
def test_frozen_time_stops_neither_renewals_nor_timeouts(freeze: Freeze, oarlock_fake: FakeCluster) -> None:
    async def wait() -> None:
        async with AsyncClient().lock("busy", wait=0.05):
            pass

    oarlock_fake.hold("busy")
    with freeze("2050-01-01"):
        with pytest.raises(WaitTimeout):
            Client().lock("busy", wait=0.05).acquire()
        with pytest.raises(WaitTimeout):
            asyncio.run(wait())
        # On a stalled host, a lock with a short TTL is lost anyway.
        for ttl in (1, 4, 16):
            with contextlib.suppress(LockLost), Client().lock(f"kept/{ttl}", ttl=ttl) as lock:
                if not lock.lost.wait(1.2 * ttl):
                    return
    pytest.fail("the lock was lost with every TTL")


@pytest.mark.usefixtures("oarlock_fake")
def test_frozen_time_selects_the_tick_of_the_fake() -> None:
    def runs(time: str) -> bool:
        with freezegun.freeze_time(f"2050-01-01 {time}"):
            return Client().once("hourly", 3600, bool)

    assert [runs(time) for time in ("03:00", "03:20", "04:00")] == [True, False, True]


def test_trio_gets_a_clear_error_before_anything_is_sent(oarlock_cluster: DevCluster) -> None:
    oarlock_cluster.hold("other")

    async def main() -> None:
        with pytest.raises(RuntimeError, match="does not support Trio"):
            await AsyncClient().lock("a").acquire()
        with pytest.raises(RuntimeError, match="does not support Trio"):
            await AsyncClient().force_release("other", reason="test", all=True)
        await trio.to_thread.run_sync(Client().lock("a").acquire)

    trio.run(main)
    assert list(oarlock_cluster.held()) == ["a", "other"]


def test_pytest_plugin_does_not_import_the_client() -> None:
    program = "import sys, pytest_oarlock; sys.exit('oarlock' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("fixture", ["oarlock_fake", "oarlock_cluster"])
def test_readme_tests_pass(fixture: str, tmp_path: Path) -> None:
    example = markdown.code_containing("clients/python/README.md", None, "# test_", "python")
    (tmp_path / "test_report.py").write_text(example.replace("oarlock_fake", fixture))
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "pytest_oarlock"]
    subprocess.run(command, cwd=tmp_path, timeout=TIMEOUT, check=True)
