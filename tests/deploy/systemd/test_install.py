"""Runs the installation, the rolling restart and the restore of docs/operations verbatim."""

import json
import os
import re
import subprocess
import threading
import unittest
from pathlib import Path

from hosts import Host, make_network
from testbed import eventually

OPERATOR = "10.0.0.254"
NODES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
MONITOR = "10.0.0.9"
READY = "oarlock ready --config /etc/oarlock/oarlock.toml"
QUICK = bool(os.environ["QUICK"])


def blocks(page: str, heading: str) -> list[list[str]]:
    """Returns the addresses of the hosts and the commands of each block in a section."""
    command = ["tests/it/docs/install/blocks", page, heading]
    text = subprocess.check_output(command, text=True)
    return [block.split("\n", 1) for block in text.split("\f")[:-1]]


class Install(unittest.TestCase):
    def setUp(self) -> None:
        make_network()
        self.hosts = {address: Host(address) for address in [OPERATOR, *NODES, MONITOR]}
        self.hosts[OPERATOR].set_up_operator()
        self.hosts[MONITOR].download("prometheus cron")
        for host in self.hosts.values():
            host.boot()
            self.addCleanup(host.power_off)
        # The `export` and `umask` lines that later commands in the operator's shell depend on.
        self.settings = ""

    def as_operator(self, commands: str) -> str:
        return self.hosts[OPERATOR](self.settings + commands)

    def test_installed_cluster_is_monitored_and_survives_restarts(self) -> None:
        self.install()
        self.hosts[MONITOR]("run-parts --test /etc/cron.daily | grep oarlock-backup")
        self.hosts[MONITOR]("oarlock restore --inspect /var/backups/oarlock/*.backup")
        self.check_monitoring()
        self.reload()
        self.restart_under_jobs()
        if QUICK:
            print("--quick leaves out the power loss", flush=True)
        else:
            self.lose_power()
        self.restore()

    def install(self) -> None:
        output = ""
        for addresses, commands in blocks("install.md", "Set up the cluster"):
            if addresses == OPERATOR:
                output += self.as_operator(commands)
                self.settings += "".join(re.findall(r"^(?:export|umask) .*\n", commands, re.MULTILINE))
            else:
                output += "".join(self.hosts[it](commands) for it in addresses.split())
        print(output)
        self.assertIn("This runs under a lock.", output)
        unit = self.hosts[NODES[0]]("systemctl show --value --property FragmentPath oarlock")
        self.assertTrue(unit.endswith("/lib/systemd/system/oarlock.service\n"), unit)

    def prometheus(self, path: str) -> dict:
        found = self.hosts[MONITOR].attempt(f"curl --silent --fail localhost:9090/api/v1/{path}")
        return json.loads(found.stdout)["data"] if found.returncode == 0 else {}

    def check_monitoring(self) -> None:
        def health() -> set[str]:
            return {it["health"] for it in self.prometheus("targets").get("activeTargets", [])}

        eventually("Prometheus scrapes all targets", lambda: health() == {"up"})
        self.assertEqual(len(self.prometheus("query?query=oarlock_ready==1")["result"]), 3)
        self.assertTrue(self.prometheus("rules")["groups"][0]["rules"])
        firing = [it for it in self.prometheus("alerts")["alerts"] if it["state"] == "firing"]
        self.assertEqual(firing, [])

    def reload(self) -> None:
        """Adds and removes a break-glass token without restarting the node."""
        node, config = self.hosts[NODES[0]], "/etc/oarlock/oarlock.toml"
        process = "systemctl show --value --property MainPID oarlock"
        before = node(process)
        self.as_operator("head -1 break-glass.txt > glass.txt")
        list_tokens = f"{self.settings}oarlock tokens list --token-file glass.txt --endpoint {NODES[0]}:7400"
        line = self.as_operator("grep ^break_glass_hash break-glass.txt").strip()
        node(f"echo '{line}' >> {config}; systemctl reload oarlock")
        eventually("the token is accepted", lambda: self.hosts[OPERATOR].succeeds(list_tokens))
        node(f"sed -i /^break_glass_hash/d {config}; systemctl reload oarlock")
        eventually(
            "the token is rejected", lambda: "token is unknown" in self.hosts[OPERATOR].attempt(list_tokens).stdout
        )
        self.assertEqual(node(process), before)

    def restart_under_jobs(self) -> None:
        loop = Path("docs/operations/upgrade.md").read_text().split("```sh\n")[1].split("```")[0]
        self.assertIn("systemctl restart oarlock", loop)
        process = "systemctl show --value --property MainPID oarlock"
        before = self.hosts[NODES[0]](process)
        self.hosts[NODES[2]]("systemctl stop oarlock")
        self.as_operator(loop)
        self.assertEqual(self.hosts[NODES[0]](process), before, "the loop must not stop a second node")
        self.hosts[NODES[2]]("systemctl start oarlock")
        job = f"{self.settings}oarlock --token-file ci.txt run deploy/job --wait 1m -- sleep 0.2"
        done, results = threading.Event(), []

        def work() -> None:
            while not done.is_set():
                results.append(self.hosts[OPERATOR].attempt(job))

        workers = [threading.Thread(target=work) for _ in range(2)]
        for worker in workers:
            worker.start()
        try:
            for _ in range(1 if QUICK else 3):
                before = self.hosts[NODES[2]](process)
                output = self.as_operator(loop)
                self.assertNotEqual(self.hosts[NODES[2]](process), before, output)
            # Startup completes only when the node is ready, so the loop needs no delay.
            for address in NODES:
                self.hosts[address](f"systemctl restart oarlock; {READY}")
        finally:
            done.set()
            for worker in workers:
                worker.join()
        print(f"{len(results)} jobs ran during the restarts")
        self.assertEqual([it for it in results if it.returncode], [])
        self.assertGreater(len(results), 3)
        for address in NODES:
            log = self.hosts[address]("journalctl --unit oarlock --output cat")
            self.assertEqual(re.findall(r".*(?:ERROR|Failed with result).*", log), [])

    def lose_power(self) -> None:
        """Powers off all nodes. The first host to boot must not wait for the others."""
        acquire = "oarlock acquire deploy/kept --owner test --ttl 1h --output json"
        token = json.loads(self.as_operator(acquire))["token"]
        nodes = [self.hosts[address] for address in NODES]
        for node in nodes:
            node.power_off()
        for node in nodes:
            node.boot()
            node("systemctl is-enabled oarlock; systemctl start multi-user.target")
            node("systemctl is-active oarlock")
        eventually("all nodes are ready", lambda: all(node.succeeds(READY) for node in nodes))
        held = json.loads(self.as_operator("oarlock inspect deploy/kept --output json"))
        self.assertEqual(held["holders"][0]["token"], token)

    def restore(self) -> None:
        """Restores the nightly backup, which is older than the lock `deploy/later`."""
        self.as_operator("oarlock acquire deploy/later --owner test --ttl 1h")
        steps = blocks("backup.md", "Restore a backup")
        self.as_operator("".join(commands for _, commands in steps))
        eventually("all nodes are ready", lambda: all(self.hosts[address].succeeds(READY) for address in NODES))
        self.as_operator("oarlock --token-file ci.txt run deploy/later -- true")
