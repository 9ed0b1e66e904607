"""A forced unlock does not say whose lock it means, and a state write does not say which state it replaces."""

import json
import os
import re
import subprocess
import tempfile
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from paused_node import LateRequestTest, PausableNode
from testbed import ENVIRONMENT, HOST, TIMEOUT_S, Response, eventually

STATE_PATH = "/terraform/network"

BACKEND = 'terraform {\n  backend "http" {}\n}\n'
RESOURCE = 'resource "terraform_data" "%s" {}\n'
#: Its creation lasts until the test closes the named pipe `gate`.
BLOCKING_RESOURCE = """
resource "terraform_data" "%s" {
  provisioner "local-exec" {
    command = "cat gate"
  }
}
"""


class Run:
    """One command of OpenTofu or Terraform, in a new working directory."""

    def __init__(self, test: LateRequestTest, program: str, resources: str = "") -> None:
        self._test = test
        self._program = program
        self._directory = Path(tempfile.mkdtemp(dir=test.cluster.directory))
        self._output = self._directory / "output"
        self._debug_log = self._directory / "debug.log"
        (self._directory / "main.tf").write_text(BACKEND + resources)
        os.mkfifo(self._directory / "gate")
        self.start("init").expect_success()

    def start(self, *arguments: str) -> "Run":
        url = f"http://{HOST}:{self._test.balancer.http_port}{STATE_PATH}"
        variables = {f"TF_HTTP_{name}": url for name in ("ADDRESS", "LOCK_ADDRESS", "UNLOCK_ADDRESS")}
        variables |= {
            # Disables the online check for a new version.
            "CHECKPOINT_DISABLE": "1",
            "HOME": str(self._directory),
            "TF_CLI_ARGS": "-no-color",
            # On a busy host, the default of two retries may not outlast an election.
            "TF_HTTP_RETRY_MAX": "10",
            "TF_LOG": "debug",
            "TF_LOG_PATH": str(self._debug_log),
        }

        self._debug_log.write_text("")
        with self._output.open("wb") as output:
            self._process = subprocess.Popen(
                [self._program, *arguments],
                cwd=self._directory,
                env=ENVIRONMENT | variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self._test.addCleanup(self._process.wait)
        self._test.addCleanup(self._process.kill)
        return self

    def expect_success(self) -> None:
        self._test.assertEqual(self._process.wait(TIMEOUT_S), 0, self._output.read_text())

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def hold_in_provisioner(self) -> AbstractContextManager[object]:
        """Waits until the apply creates a `BLOCKING_RESOURCE`. It continues after the `with` block."""

        def open_gate() -> int:
            self._test.assertIsNone(self._process.poll(), self._output.read_text())
            # This fails until the provisioner has opened the other end.
            return os.open(self._directory / "gate", os.O_WRONLY | os.O_NONBLOCK)

        return os.fdopen(eventually("the provisioner runs", open_gate), "wb")

    def sent_methods(self) -> list[str]:
        """Returns the HTTP method of each request so far. Retries are not listed."""
        return re.findall(r"(?m)\[DEBUG\] ([A-Z]+) http://\S+$", self._debug_log.read_text())


class OpenTofuTest(LateRequestTest):
    def test_late_force_unlock_leaves_next_apply_its_lock(self) -> None:
        self.request("LOCK", {"ID": "abandoned"}).expect_success()
        # Only Terraform's `force-unlock` omits the lock's ID. That of OpenTofu sends it.
        force_unlock = Run(self, "terraform")
        late_node = self.route_to(self.cluster.follower())

        late_node.pause()
        force_unlock.start("force-unlock", "-force", "abandoned")
        late_node.wait_for_request()
        self.assertEqual(force_unlock.sent_methods(), ["UNLOCK"])
        late_node.fail_over()
        force_unlock.expect_success()

        apply = Run(self, "tofu", BLOCKING_RESOURCE % "next").start("apply", "-auto-approve")
        with apply.hold_in_provisioner():
            late_node.resume()
            third_client = self.request("LOCK", {"ID": "third"})
            self.assertEqual(third_client.status, 423, "the late unlock has ended the lock of the apply")
        apply.expect_success()
        self.assertEqual(resource_names(self.stored_state()), {"next"})

    def test_late_write_without_lock_does_not_replace_newer_state(self) -> None:
        apply, late_node = self.apply_until_write_waits("-lock=false")
        late_node.fail_over()
        apply.expect_success()

        resources = "".join(RESOURCE % name for name in ("first", "late", "newer"))
        Run(self, "tofu", resources).start("apply", "-auto-approve").expect_success()
        newer_state = self.stored_state()
        self.assertEqual(resource_names(newer_state), {"first", "late", "newer"})

        late_node.resume()
        self.assert_is_still_stored(newer_state)

    def test_late_write_of_killed_lock_holder_is_stored(self) -> None:
        apply, late_node = self.apply_until_write_waits()
        apply.kill()
        late_node.fail_over()
        self.assertEqual(resource_names(self.stored_state()), {"first"})

        late_node.resume()
        self.assertEqual(resource_names(self.stored_state()), {"first", "late"}, "the late write was not stored")

    def test_late_write_of_killed_lock_holder_does_not_replace_newer_state(self) -> None:
        apply, late_node = self.apply_until_write_waits()
        apply.kill()
        late_node.fail_over()

        # The newer state is written under the same lock, because the loss of its lock would be enough
        # to reject the late write. The late write has the serial of the stored state plus 1.
        lock_id = self.request("LOCK", {"ID": "other"}).body["ID"]
        newer_state = self.stored_state()
        newer_state["serial"] += 2
        self.request("POST", newer_state, query=f"?ID={lock_id}").expect_success()

        late_node.resume()
        self.assert_is_still_stored(newer_state)

    def apply_until_write_waits(self, *options: str) -> tuple[Run, PausableNode]:
        """Stores a state with the resource `first`, and starts an apply that adds the resource `late`.

        Returns when the complete state write of that apply waits at a paused follower.
        """
        Run(self, "tofu", RESOURCE % "first").start("apply", "-auto-approve").expect_success()
        first_state_bytes = len(json.dumps(self.stored_state(), separators=(",", ":")))

        apply = Run(self, "tofu", RESOURCE % "first" + BLOCKING_RESOURCE % "late")
        late_node = self.route_to(self.cluster.follower())
        apply.start("apply", "-auto-approve", *options)
        with apply.hold_in_provisioner():
            late_node.pause()

        # The head of the request may arrive alone, but is shorter than the first state. The body is
        # longer than that state, and small enough to arrive in one piece.
        late_node.wait_for_request(bytes_min=first_state_bytes)
        self.assertEqual(apply.sent_methods()[-1], "POST")
        return apply, late_node

    def assert_is_still_stored(self, newer_state: dict[str, Any]) -> None:
        stored = self.stored_state()
        self.assertEqual(stored["serial"], newer_state["serial"], "the late write has replaced a newer state")
        self.assertEqual(stored, newer_state)

    def stored_state(self) -> dict[str, Any]:
        return self.cluster.get(STATE_PATH)

    def request(self, method: str, body: object, query: str = "") -> Response:
        """Sends a request of the backend to the leader. Retries after a status of 5xx, as OpenTofu does."""

        def send() -> Response | None:
            response = self.cluster.leader().request(method, STATE_PATH + query, body)
            return response if response.status < 500 else None

        return eventually(f"the leader serves {method}", send)


def resource_names(state: dict[str, Any]) -> set[str]:
    return {resource["name"] for resource in state["resources"]}
