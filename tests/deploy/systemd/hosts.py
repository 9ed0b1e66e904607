"""Test hosts that run systemd, each with its own root file system, on an isolated network."""

import itertools
import os
import shutil
import subprocess
from pathlib import Path

from testbed import eventually

LAB = Path(os.environ["LAB"])
PATH = "/usr/sbin:/usr/bin"
_host_numbers = itertools.count(1)


def run(commands: str) -> None:
    subprocess.run(["sh", "-ec", commands], check=True)


def make_network() -> None:
    run(f"""mount -t tmpfs run /run; ip netns add switch
        ip -n switch link add hosts type bridge; ip -n switch link set hosts up
        ssh-keygen -q -t ed25519 -N '' -f {LAB}/key""")


class Host:
    def __init__(self, address: str) -> None:
        self.address = address
        self.name = f"host{next(_host_numbers)}"
        self.root = LAB / self.name / "root"
        self.pid = ""
        self.boots = 0
        name = self.name
        run(f"""mkdir -p {self.root}; cd {self.root}/..; mkdir new work
            mount -t overlay host -o lowerdir=$DEBIAN,upperdir=new,workdir=work root; cd root
            echo {name} > etc/hostname; : > etc/machine-id
            install -D -m 0600 {LAB}/key.pub root/.ssh/authorized_keys
            ip netns add {name}; ip -n switch link add {name} type veth peer name eth0 netns {name}
            ip -n switch link set {name} master hosts up
            ip -n {name} address add {address}/24 dev eth0; ip -n {name} link set eth0 up""")

    def download(self, packages: str) -> None:
        """Fills apt's cache before the host boots, because a booted host cannot reach a mirror."""
        apt = f"chroot {self.root} apt-get -qq"
        run(f"{apt} update; {apt} install --download-only --no-install-recommends {packages}")

    def set_up_operator(self) -> None:
        shutil.copy(os.environ["OARLOCK_BIN"], self.root / "usr/bin/oarlock")
        shutil.copytree("cluster", self.root / "root/cluster")
        self.allow_ssh_to_others()

    def allow_ssh_to_others(self) -> None:
        shutil.copy(LAB / "key", self.root / "root/.ssh/id_ed25519")
        (self.root / "root/.ssh/config").write_text("StrictHostKeyChecking accept-new\n")

    def boot(self) -> None:
        self.boots += 1
        group = Path(os.environ["GROUP"], f"{self.name}-{self.boots}")
        group.mkdir()
        start = f"""echo $$ > {group}/cgroup.procs
            exec nsenter --net=/run/netns/{self.name} unshare --mount --pid --uts --ipc --cgroup \
                --fork --kill-child tests/deploy/systemd/boot {self.root}"""
        self.process = subprocess.Popen(["sh", "-ec", start])
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")

        def has_systemd() -> bool:
            assert self.process.poll() is None, f"{self.name} does not boot"
            self.pid = children.read_text().strip()
            return bool(self.pid) and Path(f"/proc/{self.pid}/comm").read_text() == "systemd\n"

        eventually(f"{self.name} runs systemd", has_systemd)
        eventually(f"{self.name} has booted", lambda: self.succeeds("systemctl is-active ssh"))

    def power_off(self) -> None:
        self.process.kill()
        self.process.wait()
        events = Path(os.environ["GROUP"], f"{self.name}-{self.boots}", "cgroup.events")
        eventually(f"{self.name} is off", lambda: "populated 0" in events.read_text())

    def remove(self) -> None:
        """Powers the host off, and frees its address."""
        self.power_off()
        run(f"ip -n switch link delete {self.name}")

    def attempt(self, commands: str) -> subprocess.CompletedProcess:
        enter = ["nsenter", "--target", self.pid, "--all", "--root", "--wd"]
        return subprocess.run(
            [*enter, "bash", "-euo", "pipefail", "-c", f"cd /root\n{commands}"],
            env={"PATH": PATH, "HOME": "/root"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
            check=False,
        )

    def succeeds(self, commands: str) -> bool:
        return self.attempt(commands).returncode == 0

    def __call__(self, commands: str) -> str:
        done = self.attempt(commands)
        if done.returncode:
            log = self.attempt("journalctl --unit oarlock --lines 30").stdout
            raise AssertionError(f"{self.address}: {commands}\n{done.stdout}\n{log}")
        return done.stdout
