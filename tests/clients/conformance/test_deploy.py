"""Tests `docs/recipes/deploy.sh` with steps of the wall clock, rotated tokens and invalid
addresses.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from suite.cluster import until
from suite.drivers import ROOT
from suite.secure_cluster import SecureCluster

#: A preloaded library that shifts the wall clock of a program by the seconds in a file.
CLOCK = ROOT / "jepsen/hold/clock.c"
#: Divides the timeouts of the script by three, so that it detects a lost lock after 13 s.
TIMES = {
    "GRACE_S=60\n": "GRACE_S=20\n",
    "SILENT_S=25 UNSURE_S=40 STOP_S=15\n": "SILENT_S=8 UNSURE_S=13 STOP_S=5\n",
}

#: Timeout for conditions. It is generous, for slow hosts.
SECONDS_MAX = 120.0


class Deployments(unittest.IsolatedAsyncioTestCase):
    """Runs the script against a cluster with access control."""

    async def asyncSetUp(self) -> None:
        """Starts the cluster, and creates the first token."""
        # unittest enables asyncio's debug mode, which warns about slow callbacks.
        asyncio.get_running_loop().set_debug(False)
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        self.cluster = SecureCluster(os.environ["OARLOCK_BIN"], self.directory)
        self.addAsyncCleanup(self.cluster.end)
        await self.cluster.start()
        self.token_id = await self.renew_token()

    async def renew_token(self) -> str:
        """Writes a new token to the script's token file, and returns its id."""
        token_id, text = await self.cluster.create_token("a")
        (self.directory / "next").write_text(text)
        (self.directory / "next").replace(self.directory / "token")
        return token_id

    async def deploy(self, lock: str, command: str, **variables: str) -> asyncio.subprocess.Process:
        """Starts the script. Its command runs in the test's temporary directory."""
        text = (ROOT / "docs/recipes/deploy.sh").read_text()
        for time, less in TIMES.items():
            self.assertIn(time, text)
            text = text.replace(time, less)
        script = self.directory / "deploy.sh"
        script.write_text(text)
        urls = ",".join(f"https://{node.endpoint}" for node in self.cluster.nodes)
        settings = {"URL": urls, "CA": self.cluster.ca, "TOKEN_FILE": str(self.directory / "token")}
        own = {key: value for key, value in os.environ.items() if not key.startswith("OARLOCK_")}
        return await asyncio.create_subprocess_exec(
            *("bash", str(script), lock, "env", "-u", "LD_PRELOAD", "sh", "-c", command),
            cwd=self.directory,
            env={**own, **{f"OARLOCK_{name}": value for name, value in settings.items()}, **variables},
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )

    async def until_there(self, name: str) -> None:
        """Waits until a file exists in the temporary directory."""

        async def is_there() -> bool:
            return (self.directory / name).exists()

        async with asyncio.timeout(SECONDS_MAX):
            await until(is_there)

    def clock(self) -> tuple[Path, dict[str, str]]:
        """Returns the file that shifts the wall clock, and the variables that make the script use
        it.
        """
        library, shift = self.directory / "clock.so", self.directory / "shift"
        shift.write_text("0")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, CLOCK, "-ldl"], check=True)
        return shift, {"LD_PRELOAD": str(library), "CLOCK_SHIFT": str(shift)}

    async def test_forward_clock_step_does_not_stop_the_command(self) -> None:
        shift, variables = self.clock()
        script = await self.deploy("a/forward", "touch began; sleep 3", **variables)
        await self.until_there("began")
        shift.write_text("3600")
        _, output = await script.communicate()
        self.assertEqual((script.returncode, output), (0, b""))

    async def test_backward_clock_step_does_not_hide_hung_nodes(self) -> None:
        shift, variables = self.clock()
        script = await self.deploy("a/back", "touch began; exec sleep 600", **variables)
        await self.until_there("began")
        shift.write_text("-3600")
        for node in self.cluster.nodes:
            node.hang()
        async with asyncio.timeout(SECONDS_MAX):
            output = await script.stderr.readline()
        self.assertIn(b"no node has confirmed the lock", output)
        for node in self.cluster.nodes:
            node.resume()
        await script.communicate()
        self.assertEqual(script.returncode, 143)

    async def test_token_rotation_keeps_lock_and_queue_position(self) -> None:
        # The command runs for longer than the script allows without a confirmation of the lock.
        first = await self.deploy("a/kept", "touch began; until [ -e revoked ]; do sleep 0.1; done; sleep 15")
        await self.until_there("began")
        second = await self.deploy("a/kept", "true")
        await self.until_waiting("a/kept")
        await self.renew_token()
        await self.cluster.revoke(self.token_id)
        (self.directory / "revoked").touch()
        for script in (first, second):
            _, output = await script.communicate()
            self.assertEqual(script.returncode, 0, output)

    async def until_waiting(self, lock: str) -> None:
        """Waits until a script is in the queue."""

        async def is_waiting() -> bool:
            return bool((await self.cluster.lock(lock))["queue_length"] == 1)

        async with asyncio.timeout(SECONDS_MAX):
            await until(is_waiting)


class Settings(unittest.TestCase):
    """Settings that the script rejects before it sends a request."""

    def test_invalid_address_is_rejected_immediately(self) -> None:
        for url in ("localhost", "tcp://127.0.0.1:7400", "http://", "::1:7400", "127.0.0.1:7400,node"):
            with self.subTest(url=url):
                script = [str(ROOT / "docs/recipes/deploy.sh"), "a", "true"]
                environment = {**os.environ, "OARLOCK_URL": url}
                done = subprocess.run(script, env=environment, capture_output=True, text=True, check=False, timeout=60)
                self.assertEqual((done.returncode, "host:port" in done.stderr), (2, True), done)


if __name__ == "__main__":
    unittest.main()
