"""Runs the installation, the rolling restart and the backup procedures of docs/operations verbatim."""

import json
import os
import re
import threading
import unittest

from hosts import Host, make_network
from testbed import eventually, markdown

OPERATOR = "10.0.0.254"
NODES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
MONITOR = "10.0.0.9"
#: The words with which the manual says where a block runs.
PLACES = {"your own machine": [OPERATOR], "On each node, as root": NODES, "On 10.0.0.9, as root": [MONITOR]}
READY = "oarlock ready --config /etc/oarlock/oarlock.toml"
QUICK = bool(os.environ["QUICK"])


def setUpModule() -> None:
    make_network()


class Case(unittest.TestCase):
    def create_hosts(self, *addresses: str) -> None:
        self.hosts = {address: Host(address) for address in [OPERATOR, *addresses]}
        self.hosts[OPERATOR].set_up_operator()
        # The `export` and `umask` lines that later commands in the operator's shell depend on.
        self.settings = ""

    def boot_hosts(self) -> None:
        for host in self.hosts.values():
            host.boot()
            self.addCleanup(host.remove)

    def as_operator(self, commands: str) -> str:
        return self.hosts[OPERATOR](self.settings + commands)

    def follow(self, page: str, heading: str) -> str:
        """Runs each block of a section on the hosts that its text names. Returns all output."""
        output = ""
        blocks = markdown.blocks(f"docs/operations/{page}", heading, "sh")
        self.assertTrue(blocks, f"{page} has no commands under {heading}")
        for block in blocks:
            places = re.findall("|".join(PLACES), block.introduction)
            self.assertTrue(places, f"{page} does not say where this runs:\n{block.code}")
            for address in PLACES[places[-1]]:
                if address == OPERATOR:
                    output += self.as_operator(block.code)
                    self.settings += "".join(re.findall(r"^(?:export|umask) .*\n", block.code, re.MULTILINE))
                else:
                    output += self.hosts[address](block.code)
        return output

    def assert_fails(self, address: str, commands: str, reason: str) -> None:
        done = self.hosts[address].attempt(commands)
        self.assertNotEqual(done.returncode, 0, f"{commands} has succeeded")
        self.assertIn(reason, done.stdout)

    def wait_until_ready(self, addresses: list[str]) -> None:
        eventually("the nodes are ready", lambda: all(self.hosts[address].succeeds(READY) for address in addresses))


class SingleNode(Case):
    def test_single_node_grants_locks(self) -> None:
        self.create_hosts(NODES[0])
        self.boot_hosts()
        create_certificate, create_token = markdown.code("docs/operations/install.md", "Set up a single node")
        [start_node] = markdown.code("docs/operations/install.md", "2. Start the nodes")

        self.as_operator(create_certificate)
        self.hosts[NODES[0]](start_node)
        self.wait_until_ready(NODES[:1])
        self.as_operator(f"{create_token}cd /; oarlock run first -- true")


class ThreeNodes(Case):
    def setUp(self) -> None:
        self.create_hosts(*NODES, MONITOR)
        self.hosts[OPERATOR].download("rsync")
        self.hosts[MONITOR].download("prometheus cron rsync")
        self.hosts[MONITOR].allow_ssh_to_others()
        self.boot_hosts()

    def test_installed_cluster_is_monitored_and_survives_restarts(self) -> None:
        self.install()
        self.hosts[MONITOR]("run-parts --test /etc/cron.daily | grep oarlock-backup")
        self.hosts[MONITOR]("oarlock restore --inspect /var/backups/oarlock/*.backup")
        self.check_access_tokens()
        self.check_monitoring()
        self.reload()
        self.restart_under_jobs()
        if QUICK:
            print("--quick leaves out the power loss", flush=True)
        else:
            self.lose_power()
        self.back_up()
        self.restore()
        self.send_backups_off_site()

    def install(self) -> None:
        output = self.follow("install.md", "Set up the cluster")
        print(output)
        self.assertIn("This runs under a lock.", output)
        unit = self.hosts[NODES[0]]("systemctl show --value --property FragmentPath oarlock")
        self.assertTrue(unit.endswith("/lib/systemd/system/oarlock.service\n"), unit)

    def check_access_tokens(self) -> None:
        acquire = f"{self.settings}oarlock --token-file ci.txt acquire prod --owner ci --ttl 10m"
        self.assert_fails(OPERATOR, acquire, "permission")
        self.assert_fails(NODES[1], "oarlock tokens init --config /etc/oarlock/oarlock.toml", "administrator")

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
        loop = markdown.code("docs/operations/upgrade.md")[0]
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
        self.wait_until_ready(NODES)
        held = json.loads(self.as_operator("oarlock inspect deploy/kept --output json"))
        self.assertEqual(held["holders"][0]["token"], token)

    def back_up(self) -> None:
        """Takes a manual and a nightly backup with the lock `survivor`, and tests the nightly one."""
        self.as_operator("oarlock lock survivor --until-unlocked --as anna")
        self.follow("backup.md", "Take a backup")
        self.as_operator("oarlock restore locks.backup --inspect")
        self.hosts[MONITOR]("/etc/cron.daily/oarlock-backup")

        drill = self.follow("backup.md", "Test a backup")
        self.assertIn("survivor", drill)
        self.assertIn("The drill has passed.", drill)

    def restore(self) -> None:
        """Restores the nightly backup, which is older than the lock `deploy/later`."""
        self.as_operator("oarlock acquire deploy/later --owner test --ttl 1h")
        # The steps share a shell variable.
        self.as_operator("".join(markdown.code("docs/operations/backup.md", "Restore a backup")))
        self.wait_until_ready(NODES)
        self.assertIn("survivor", self.as_operator("oarlock list"))
        self.as_operator("oarlock --token-file ci.txt run deploy/later -- true")

    def send_backups_off_site(self) -> None:
        """The job sends a backup to the operator's host. Each failure is reported, and harms no copy."""
        monitor, server = self.hosts[MONITOR], self.hosts[OPERATOR]
        server("""apt-get install --yes --no-install-recommends rsync; useradd --create-home vault
            install -D -m 0644 .ssh/authorized_keys ~vault/.ssh/authorized_keys""")
        monitor(f"echo {OPERATOR} offsite.example.com >> /etc/hosts")
        self.follow("backup.md", "Send backups off the site")
        server("oarlock restore --inspect ~vault/oarlock/*")
        checksums = "sha256sum ~vault/oarlock/*"
        sent = server(checksums)

        def job_after(commands: str) -> str:
            return f"cd /var/backups/oarlock\n{commands}\n/etc/cron.daily/oarlock-offsite"

        # The new backup is from the restored cluster, so it differs from the copy whose name it gets.
        monitor(job_after("name=$(ls | tail -n 1); rm ./*; /etc/cron.daily/oarlock-backup; mv ./* new; mv new $name"))

        server("systemctl stop ssh")
        self.assert_fails(MONITOR, job_after(""), "was not sent")
        server("systemctl start ssh")
        self.assert_fails(MONITOR, job_after("truncate --size 10 ./*"), "is corrupt")
        self.assert_fails(MONITOR, job_after("touch --date yesterday ./*"), "there is no backup")
        self.assert_fails(MONITOR, job_after("rm ./*"), "there is no backup")
        self.assertEqual(server(checksums), sent, "the job has changed an off-site copy")
