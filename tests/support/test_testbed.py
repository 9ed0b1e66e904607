"""Tests the properties of the testbed that no suite would notice if they broke."""

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from testbed import HOST, Cluster, eventually, ports, reserve_port

HERE = Path(__file__).resolve().parent


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


class Cleanup(unittest.TestCase):
    def test_reserved_port_is_not_chosen_again(self) -> None:
        with contextlib.ExitStack() as cleanup:
            port = reserve_port(cleanup)
            with mock.patch.object(ports, "PORTS", range(port, port + 1)):
                self.assertRaisesRegex(RuntimeError, "no port", reserve_port, cleanup)

    def test_all_consecutive_ports_are_reserved(self) -> None:
        with contextlib.ExitStack() as cleanup:
            port = reserve_port(cleanup, count=3)
            with mock.patch.object(ports, "PORTS", range(port, port + 3)):
                self.assertRaisesRegex(RuntimeError, "no port", reserve_port, cleanup)

    def test_start_reports_the_log_of_a_node_that_exits(self) -> None:
        with Cluster({"no_such_setting": 1}, size=1) as cluster:
            self.assertRaisesRegex(RuntimeError, "no_such_setting", cluster.start)

    def test_paused_node_exits_when_its_test_is_killed(self) -> None:
        program = """if True:
            import os, pathlib, sys, testbed
            cluster = testbed.Cluster(size=1, directory=pathlib.Path(sys.argv[1]))
            cluster.start()
            node = cluster.node(1)
            node.pause()
            os.waitpid(node.process.pid, os.WUNTRACED)
            print(node.port, flush=True)
            os._exit(0)"""
        directory = self.enterContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        # The new session makes sure that the process which adopts the node is in another one.
        port = int(
            subprocess.check_output([sys.executable, "-c", program, directory], cwd=HERE, start_new_session=True)
        )
        eventually("the node has exited", lambda: not is_listening(port))

    def test_with_cluster_exits_with_the_status_of_its_command(self) -> None:
        script = '"$OARLOCK_BIN" run job -- true && exit 7'
        done = subprocess.run([HERE / "with-cluster", "sh", "-c", script], capture_output=True, check=False)
        self.assertEqual(done.returncode, 7, done.stderr)


class StrictUnittest(unittest.TestCase):
    def test_run_fails_unless_all_selected_tests_pass(self) -> None:
        directory = self.enterContext(tempfile.TemporaryDirectory())
        Path(directory, "test_sample.py").write_text(
            "import unittest\n"
            "class Sample(unittest.TestCase):\n"
            "    def test_passes(self): pass\n"
            "    def test_fails(self): self.fail()\n"
            "    def test_skips(self): self.skipTest('no tool')\n"
        )

        for options, status, message in [
            ("-k passes", 0, "OK"),
            ("-k fails", 1, "failures=1"),
            ("-k skips", 1, "was skipped: no tool"),
            ("-k passes -k renamed", 1, "no test matches *renamed*"),
            ("--pattern none.py", 1, "no test matches *"),
        ]:
            command = [sys.executable, "-m", "testbed.strict", "discover", directory, *options.split()]
            environment = {**os.environ, "PYTHONPATH": str(HERE)}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
            self.assertEqual(done.returncode, status, done.stderr)
            self.assertIn(message, done.stderr)
