"""Tests that cluster/package/nss.c keeps a static program from loading the host's name services.

`tests/deploy/package/run` tests the real binary with the real modules. Building that binary takes too long
for CI, so this test uses a small C program, and a module that reports when it is loaded.
"""

import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
MODULE_LOADED = 42

MODULE = f"""
#include <unistd.h>
__attribute__((constructor)) static void report(void) {{ _exit({MODULE_LOADED}); }}
"""
PROGRAM = """
#include <netdb.h>
int main(void) {
    struct addrinfo *found;
    return getaddrinfo("node1.oarlock.test", 0, 0, &found) != 0;
}
"""
# Replaces the host's files in a private mount namespace, which also has no network.
LOOK_UP = """
mount --bind nsswitch.conf /etc/nsswitch.conf
mount --bind hosts /etc/hosts
LD_LIBRARY_PATH=. ./program
"""


class NameServices(unittest.TestCase):
    def look_up(self, *sources: Path) -> int:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (directory / "module.c").write_text(MODULE)
        (directory / "program.c").write_text(PROGRAM)
        (directory / "nsswitch.conf").write_text("hosts: tripwire files\n")
        (directory / "hosts").write_text("127.0.0.1 node1.oarlock.test\n")
        for arguments in [
            ["-shared", "-fPIC", "-o", "libnss_tripwire.so.2", "module.c"],
            ["-static-pie", "-o", "program", "program.c", *sources],
        ]:
            subprocess.run(["cc", *arguments], cwd=directory, check=True, capture_output=True)
        command = ["unshare", "--mount", "--net", "sh", "-ec", LOOK_UP]
        return subprocess.run(command, cwd=directory, check=False).returncode

    def test_plain_static_program_loads_the_hosts_module(self) -> None:
        self.assertEqual(self.look_up(), MODULE_LOADED)

    def test_program_with_nss_c_resolves_the_name_without_the_module(self) -> None:
        self.assertEqual(self.look_up(ROOT / "cluster/package/nss.c"), 0)
