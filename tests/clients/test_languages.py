"""Tests the programs in docs/recipes/hold, with a `deploy` that runs until its standard input
closes.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import unittest
from dataclasses import dataclass
from pathlib import Path

from mock_node import TEST_TIMEOUT, Node, Reply, eventually
from oarlock import Client, LockHeld

from cluster import WithCluster

PROGRAMS = Path(__file__).parents[2] / "docs/recipes/hold"


@dataclass(frozen=True)
class Language:
    """The commands that build and run the program of one language."""

    name: str
    file: str
    #: The last statement of the program's `deploy`, and the code that the test appends to it.
    prints: str
    waits: str
    build: str
    run: str


LANGUAGES = [
    Language("java", "Hold.java", '" + token);', "System.in.read();", "javac", "java Hold"),
    Language("ruby", "hold.rb", '#{token}"', "; $stdout.flush; $stdin.read", "", "ruby hold.rb"),
    Language(
        "php",
        "hold.php",
        '$token\\n";',
        "stream_set_blocking(STDIN, false);"
        "while (!fgets(STDIN) && !feof(STDIN)) { $check(); usleep(50000); }",
        "",
        "php hold.php",
    ),
    Language(
        "csharp",
        "Hold.cs",
        '" + token);',
        "Console.In.Read();",
        "mcs -r:System.Net.Http",
        "mono Hold.exe",
    ),
]


class Programs(WithCluster):
    """Each test runs all languages concurrently, each with a separate lock."""

    @classmethod
    def setUpClass(cls) -> None:
        directory = tempfile.TemporaryDirectory()
        cls.addClassCleanup(directory.cleanup)
        cls.directory = Path(directory.name)
        assert {path.name for path in PROGRAMS.iterdir()} == {it.file for it in LANGUAGES}
        for language in LANGUAGES:
            code = (PROGRAMS / language.file).read_text().replace("deploy/prod", language.name)
            assert code.count(language.prints) == 1, language.name
            code = code.replace(language.prints, language.prints + language.waits)
            (cls.directory / language.file).write_text(code)
            if language.build:
                subprocess.run([*language.build.split(), language.file], cwd=cls.directory, check=True)

    def setUp(self) -> None:
        super().setUp()
        self.client = Client(self.endpoints, timeout=TEST_TIMEOUT)
        self.node = self.endpoints.split(",")[0]

    def start(self, endpoint: str) -> dict[str, subprocess.Popen[str]]:
        """Starts all programs, and returns them by lock name."""
        programs = {}
        for language in LANGUAGES:
            program = subprocess.Popen(
                language.run.split(),
                cwd=self.directory,
                env={**os.environ, "NODE": f"http://{endpoint}"},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            self.addCleanup(program.__exit__, None, None, None)
            self.addCleanup(program.kill)
            programs[language.name] = program
        return programs

    def mock_stream(self, lines: str, then: str) -> str:
        """Starts a mock node that responds to a hold with these lines, and returns its endpoint."""
        stream = Reply(200, lines, "text/plain", then)
        node = Node(lambda request: stream if request.method == "GET" else Reply(200, {}))
        self.addCleanup(node.stop)
        return node.endpoint

    def token(self, program: subprocess.Popen[str]) -> int:
        line = program.stdout.readline()
        self.assertRegex(line, r"^deploying with token \d+$")
        return int(line.split()[-1])

    def test_program_waits_excludes_others_and_releases_immediately(self) -> None:
        first = self.client.locks([language.name for language in LANGUAGES]).acquire()
        programs = self.start(self.node)
        eventually("all wait", lambda: all(self.client.inspect(it)["waiters"] for it in programs))
        first.release()
        for name, program in programs.items():
            with self.subTest(name):
                token = self.token(program)
                self.assertEqual(self.client.inspect(name)["holders"][0]["token"], token)
                self.assertRaises(LockHeld, self.client.lock(name).acquire)
                self.assertEqual(program.communicate(timeout=TEST_TIMEOUT), ("", None))
                self.assertEqual(program.returncode, 0)
                self.assertFalse(self.client.inspect(name)["held"])

    def test_program_stops_after_a_force_release_or_a_hung_node(self) -> None:
        forced = self.start(self.node)
        hung = self.start(self.mock_stream("granted\ntoken 7\nlease 1e\n", "hang"))
        for name, program in forced.items():
            self.client.force_release(
                name, reason="a test", token=self.token(program), lock_delay=0
            )
        for programs, last in (forced, "lost forced a test"), (hung, ""):
            for name, program in programs.items():
                with self.subTest(name, last=last):
                    self.assertEqual(program.wait(TEST_TIMEOUT), 1)
                    self.assertIn(f"the lock is lost: {last}", program.stdout.read())

    def test_rejected_program_does_no_work(self) -> None:
        programs = self.start(self.mock_stream("queued 1\nrefused wait-timeout too late\n", "go on"))
        for name, program in programs.items():
            with self.subTest(name):
                output, _ = program.communicate(timeout=TEST_TIMEOUT)
                self.assertIn("no lock: refused wait-timeout too late", output)
                self.assertNotIn("deploying", output)
                self.assertNotEqual(program.returncode, 0)


if __name__ == "__main__":
    unittest.main()
