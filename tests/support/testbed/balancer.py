"""HAProxy in front of a cluster, with the shipped `cluster/haproxy.cfg`."""

import csv
import re
import socket
import subprocess
from pathlib import Path

from .cluster import Cluster
from .node import ENVIRONMENT, Node
from .ports import HOST, reserve_port
from .waiting import TIMEOUT_S, eventually

#: The sections of the configuration that serve clients.
CLIENT_BACKENDS = ("api", "redis")


class LoadBalancer:
    """Runs HAProxy until the cluster of three nodes is closed.

    Only the addresses of the shipped configuration are replaced. A second file adds the socket of
    HAProxy's runtime API.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.http_port = reserve_port(cluster.cleanup)
        self.redis_port = reserve_port(cluster.cleanup)
        self.log = cluster.directory / "haproxy.log"
        self._api_socket = cluster.directory / "haproxy.sock"

        config = cluster.directory / "haproxy.cfg"
        config.write_text(self._localize_config(cluster))
        api_config = cluster.directory / "haproxy-api.cfg"
        api_config.write_text(f"global\n    stats socket {self._api_socket} level admin\n")

        with self.log.open("wb") as log:
            command = ["haproxy", "-f", str(api_config), "-f", str(config)]
            process = subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT)
        cluster.cleanup.enter_context(process)
        cluster.cleanup.callback(process.kill)

        def has_started() -> bool:
            if process.poll() is not None:
                raise RuntimeError(f"HAProxy has exited:\n{self.log.read_text()}")
            return bool(self.command("show info"))

        eventually("HAProxy has started", has_started)

    def _localize_config(self, cluster: Cluster) -> str:
        replacements = {"bind :7400": f"bind {HOST}:{self.http_port}", "bind :7402": f"bind {HOST}:{self.redis_port}"}
        for node in cluster.nodes:
            replacements[f"10.0.0.{node.id}:7400"] = node.endpoint
            replacements[f"10.0.0.{node.id}:7402 port 7400"] = f"{HOST}:{node.redis_port} port {node.port}"

        shipped = Path(__file__).parents[3] / "cluster/haproxy.cfg"
        config = shipped.read_text()
        for old, new in replacements.items():
            assert old in config, f"{shipped} does not contain {old}"
            config = config.replace(old, new)
        return config

    def command(self, line: str) -> str:
        """Sends a command to the runtime API, and returns its output."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(TIMEOUT_S)
            connection.connect(str(self._api_socket))
            connection.sendall(f"{line}\n".encode())
            with connection.makefile() as output:
                return output.read().strip()

    def configure(self, line: str) -> None:
        """Sends a command that prints nothing unless it fails."""
        if error := self.command(line):
            raise RuntimeError(f"HAProxy rejected `{line}`: {error}")

    def is_marked_down(self, node: Node) -> bool:
        """Whether health checks have taken the node out of service, for both HTTP and Redis."""
        log = self.log.read_text()
        servers = (f"{backend}/node{node.id}" for backend in CLIENT_BACKENDS)
        return all(log.rfind(f"{server} is DOWN") > log.rfind(f"{server} is UP") for server in servers)

    def has_passed_all_checks(self) -> bool:
        """Whether the latest health check of every node has passed, in every backend."""
        rows = csv.DictReader(self.command("show stat").splitlines())
        # A node that is still in service after a failed check has a status such as "UP 1/3".
        return {row["status"] for row in rows if row["svname"].startswith("node")} == {"UP"}

    def connections_to(self, node: Node) -> list[tuple[int, int]]:
        """Returns HAProxy's port and the node's port of each client connection. Health checks are left out."""
        pattern = rf"backend=.* addr=\S+:(\d+)\n +server=node{node.id} .* addr=\S+:(\d+)"
        return [(int(source), int(target)) for source, target in re.findall(pattern, self.command("show sess all"))]
