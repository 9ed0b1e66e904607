#!/usr/bin/env python3
"""Records the stored data of a release: `record.py BINARY tests/released/COMMIT`.

Starts three nodes of BINARY on loopback, writes one example of each kind of state that the release
supports, and saves the data directories, a backup and the API's responses. README.md describes the
result, and `tests/it/cluster/released_data.rs` checks it.
"""

import argparse
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

NODES = (1, 2, 3)
TIMEOUT_SECONDS = 60
DAY_MS = 86_400_000

# The feature levels that introduced each kind of state (docs/compatibility.md).
LEVEL_PAYLOADS = 3
LEVEL_QUOTAS = 4
LEVEL_FREEZES_AND_BUILDS = 5
LEVEL_NAMED_HOLDERS = 6
LEVEL_INCARNATIONS = 6
LEVEL_TICKS_AND_HOLDER_REQUESTS = 7
LEVEL_IDENTITIES = 7

# The public key of the recorded JWT issuer.
ISSUER_KEY = {
    "kid": "key-1",
    "kty": "EC",
    "crv": "P-256",
    "x": "TvgL1l_D53zrDhWv6XdxWNbhKibepdKghQ1f8CJcZkY",
    "y": "PLK_ziPSRA5UWAzX_7XfIi8GYwWb9wNRP6gCakosWQI",
}


class NotReadyError(Exception):
    """The cluster has no leader yet, or has not raised its feature level yet."""


def retry(attempt: Callable[[], T]) -> T:
    """Calls `attempt` until the cluster is ready for it."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return attempt()
        except (NotReadyError, ConnectionRefusedError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def free_ports() -> dict[tuple[int, str], int]:
    """Returns an unused loopback port for each listener of each node."""
    with ExitStack() as sockets:
        return {
            (node, listener): sockets.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            for node in NODES
            for listener in ("api", "peer", "redis")
        }


class Cluster:
    """Three node processes, with their files in `directory`."""

    def __init__(self, binary: Path, directory: Path) -> None:
        self.binary = binary
        self.directory = directory
        self.ports = free_ports()
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.access_token = ""
        # OARLOCK_* variables would override the configuration files.
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("OARLOCK_")}

    def address(self, node: int, listener: str) -> str:
        return f"127.0.0.1:{self.ports[node, listener]}"

    def start(self, node: int) -> None:
        lines = [f"node_id = {node}", f'data_dir = "node{node}"']
        lines += [f'{listener}_address = "{self.address(node, listener)}"' for listener in ("api", "peer", "redis")]
        for member in NODES:
            lines += ["[[members]]", f"id = {member}"]
            lines += [f'{listener}_address = "{self.address(member, listener)}"' for listener in ("api", "peer")]
        (self.directory / f"node{node}.toml").write_text("\n".join(lines))
        command = [str(self.binary), "serve", "--config", f"node{node}.toml"]
        self.processes[node] = subprocess.Popen(command, cwd=self.directory, env=self.environment)

    def stop(self, *nodes: int) -> None:
        """Shuts the nodes down gracefully, so that they flush their state stores."""
        for node in nodes:
            self.processes[node].terminate()
        for node in nodes:
            if status := self.processes[node].wait(TIMEOUT_SECONDS):
                raise RuntimeError(f"node {node} exited with status {status}")

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def send(self, method: str, path: str, body: object = None, node: int = 1) -> bytes:
        """Sends one HTTP request, and returns the body of a successful response."""
        return self.send_concurrently(method, [path], body, node)[0]

    def send_concurrently(self, method: str, paths: list[str], body: object = None, node: int = 1) -> list[bytes]:
        """Like `send` for each path, but sends all requests before it reads the first response."""
        headers = {"Content-Type": "application/json"}
        if self.access_token:
            headers["Authorization"] = f"Bearer {self.access_token}"
        address = self.address(node, "api")
        contents = []
        with ExitStack() as stack:
            connections = {
                path: stack.enter_context(closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS))) for path in paths
            }
            for connection in connections.values():
                connection.connect()
            for path, connection in connections.items():
                connection.request(method, path, None if body is None else json.dumps(body), headers)
            for path, connection in connections.items():
                response = connection.getresponse()
                content = response.read()
                if response.status >= 300:
                    error = NotReadyError if response.status == 503 else RuntimeError
                    raise error(f"{method} {path}: {response.status} {content!r}")
                contents.append(content)
        return contents

    def request(self, method: str, path: str, body: object = None, node: int = 1) -> dict[str, Any]:
        response: dict[str, Any] = json.loads(retry(lambda: self.send(method, path, body, node)))
        return response

    def acquire(self, lock: str, **fields: object) -> dict[str, Any]:
        return self.request("POST", f"/v1/locks/{lock}", fields)

    def redis_set(self, *arguments: bytes) -> None:
        words = (b"SET", *arguments)
        command = b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)
        with socket.create_connection(("127.0.0.1", self.ports[1, "redis"]), TIMEOUT_SECONDS) as connection:
            connection.sendall(command)
            if (reply := connection.makefile("rb").readline()) != b"+OK\r\n":
                raise NotReadyError(f"SET: {reply!r}")

    def feature_level(self) -> int:
        """Returns the highest feature level that the binary supports."""
        metrics = retry(lambda: self.send("GET", "/metrics")).decode()
        return int(re.findall(r'^oarlock_build\S*\{.*level="(\d+)"', metrics, re.MULTILINE)[0])

    def wait_for_replication(self) -> None:
        """Waits until every node has applied the entries that node 1 has applied."""
        index = self.request("GET", "/v1/cluster")["applied_index"]

        def check() -> None:
            for node in NODES:
                if (self.request("GET", "/v1/cluster", node=node)["applied_index"] or 0) < index:
                    raise NotReadyError(f"node {node} has not applied entry {index}")

        retry(check)

    def back_up(self, file: Path) -> None:
        command = [str(self.binary), "backup", str(file), "--endpoint", self.address(1, "api")]
        environment = self.environment | {"OARLOCK_ACCESS_TOKEN": self.access_token}
        subprocess.run(command, env=environment, check=True, timeout=TIMEOUT_SECONDS)


def write_basic_state(cluster: Cluster) -> str:
    """Writes the kinds of state that every release has. Returns the id of the session."""
    metadata = {"Zürich": "äöü", "job": "https://ci.example/1"}
    cluster.acquire("kept/forever", owner="keeper", ttl_ms=None, metadata=metadata)
    for owner in ("reader-1", "reader-2"):
        cluster.acquire("kept/shared", owner=owner, ttl_ms=None, mode="shared")
    cluster.acquire("kept/permits", owner="runner", ttl_ms=None, mode="permits", permits=3, limit=10)
    locks = [{"name": "kept/a"}, {"name": "kept/b", "mode": "shared"}]
    cluster.request("POST", "/v1/locks", {"owner": "many", "ttl_ms": None, "locks": locks})
    lease_id = cluster.acquire("kept/valued", owner="writer", ttl_ms=None)["lease_id"]
    cluster.request("PUT", "/v1/values/kept/valued", {"lease_id": lease_id, "value": "10.0.0.3:8080 žluťoučký"})
    session_id: str = cluster.request("POST", "/v1/sessions", {"owner": "svc", "ttl_ms": DAY_MS})["session_id"]
    cluster.acquire("kept/session", session_id=session_id)
    for owner in ("past-1", "past-2", "past-3"):
        lease_id = cluster.acquire("past/one", owner=owner, ttl_ms=DAY_MS)["lease_id"]
        cluster.request("DELETE", f"/v1/leases/{lease_id}")
    return session_id


def write_payloads(cluster: Cluster) -> list[str]:
    """Writes two Redis keys. Like the next three functions, returns the GET paths that show the result."""
    retry(lambda: cluster.redis_set(b"binary", b"\x00\xff\r\n"))
    retry(lambda: cluster.redis_set(b"expiring", b"worker-7", b"PX", b"%d" % DAY_MS))
    return ["/v1/locks?prefix=redis/"]


def write_freezes_and_builds(cluster: Cluster) -> list[str]:
    freeze = {"name": "prod/", "owner": "anna", "reason": "migration", "for_ms": None, "except": ["prod/status"]}
    cluster.request("POST", "/v1/freezes", freeze)
    cluster.acquire("prod/mail", owner="ben", ttl_ms=None, override="hotfix")
    cluster.acquire("ci/deploy", owner="ci", ttl_ms=None, build=42, priority=5, max_hold_ms=DAY_MS)
    return ["/v1/freezes", "/v1/locks/prod/mail", "/v1/locks/ci/deploy"]


def write_named_holders(cluster: Cluster) -> list[str]:
    holder = {"as": "run-17", "ttl_ms": DAY_MS}
    cluster.request("POST", "/v1/locks/pipeline/prod", holder)
    cluster.request("POST", "/v1/locks/pipeline/prod", holder | {"inside": True, "held": True})
    cluster.request("POST", "/v1/freezes", holder | {"name": "shop/", "for_ms": None})
    cluster.request("POST", "/v1/locks/pipeline/prod", {"as": "run-18", "ttl_ms": None, "background": True})
    return ["/v1/holders?as=run-17", "/v1/holders?as=run-18", "/v1/locks/pipeline/prod"]


def write_ticks_and_holder_requests(cluster: Cluster) -> list[str]:
    """Runs a scheduled job, and releases a lock by name with a request ID."""
    lease_id = cluster.acquire("cron/nightly", owner="host-1", ttl_ms=DAY_MS, once={"period_ms": DAY_MS})["lease_id"]
    cluster.request("DELETE", f"/v1/leases/{lease_id}")
    holder = {"as": "run-19", "ttl_ms": DAY_MS}
    cluster.request("POST", "/v1/locks/pipeline/test", holder)
    cluster.request("POST", "/v1/holders/release", {"as": "run-19", "request_id": "0123456789abcdef" * 2})
    # A retry of the release must not end this second lease.
    cluster.request("POST", "/v1/locks/pipeline/test", holder)
    return ["/v1/locks/cron/nightly", "/v1/holders?as=run-19"]


def write_access_tokens(cluster: Cluster, level: int) -> None:
    """Creates two access tokens, which turns authentication on."""
    admin = cluster.access_token = cluster.request("POST", "/v1/tokens/init", {"name": "admin"})["access_token"]
    quotas = {"locks": 2, "sessions": 1} if level >= LEVEL_QUOTAS else {}
    token = {"name": "ci", "rights": ["acquire:kept/", "inspect:kept/"], **quotas}
    cluster.access_token = cluster.request("POST", "/v1/tokens", token)["access_token"]
    # If the token has quotas, the state machine charges this lock and this session to them.
    cluster.acquire("kept/charged", owner="ci", ttl_ms=None)
    cluster.request("POST", "/v1/sessions", {"owner": "ci", "ttl_ms": DAY_MS})
    cluster.access_token = admin


def write_identities(cluster: Cluster) -> list[str]:
    """Writes an issuer, two identities, and state that is charged to the account of one of them."""
    issuer = {"name": "k8s", "url": "https://issuer.example", "keys": {"keys": [ISSUER_KEY]}}
    cluster.request("POST", "/v1/issuers", issuer)
    jwt = {"issuer": "k8s", "audience": "oarlock:locks/mail", "claims": {"/kubernetes.io/namespace": "mail"}}
    quotas = {"locks": 30, "connections": 20, "cpu_ms_per_second": 100, "payload_bytes": 4096, "freezes": 2}
    identities = [
        {"name": "mail", "rights": ["acquire:mail/"], "jwt": jwt},
        {"name": "search", "rights": ["acquire:search/", "inspect:search/"], "quotas": quotas},
    ]
    cluster.request("POST", "/v1/identities", {"identities": identities})

    admin = cluster.access_token
    cluster.access_token = cluster.request("POST", "/v1/tokens", {"name": "search"})["access_token"]
    cluster.acquire("search/deploy", owner="ci", ttl_ms=None, build=7)
    cluster.acquire("search/reindex", owner="host-1", ttl_ms=DAY_MS, once={"period_ms": DAY_MS})
    write_compact_entry(cluster)
    cluster.access_token = admin
    return ["/v1/issuers", "/v1/identities"]


def write_compact_entry(cluster: Cluster) -> None:
    """Sends concurrent acquires with equal metadata, which the leader batches into a compact entry."""
    subject = "repo:acme/search:ref:refs/heads/main"
    paths = [f"/v1/locks/search/shard-{number}" for number in range(6)]
    cluster.send_concurrently("POST", paths, {"owner": "indexer", "ttl_ms": None, "metadata": {"subject": subject}})
    cluster.wait_for_replication()
    log = b"".join(segment.read_bytes() for segment in cluster.directory.glob("node1/log/*.seg"))
    if not 0 < log.count(subject.encode()) < len(paths):
        raise RuntimeError("the leader did not batch the acquires into a compact entry; record again")


def copy_trimmed(source: Path, target: Path) -> None:
    """Copies a data directory without its disk reserve, empty files and preallocated log space."""
    for file in source.rglob("*"):
        if file.is_file() and file.name != "reserve" and (content := file.read_bytes()):
            copy = target / file.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(content.rstrip(b"\0") if file.suffix == ".seg" else content)


def record(cluster: Cluster, output: Path) -> None:
    for node in NODES:
        cluster.start(node)
    level = cluster.feature_level()
    session_id = write_basic_state(cluster)

    if level >= LEVEL_INCARNATIONS:
        # Gives node 3 a second incarnation in its file `starts`.
        cluster.wait_for_replication()
        cluster.stop(3)
        cluster.start(3)
        retry(lambda: cluster.send("GET", "/readyz", node=3))

    # A restore drops the access tokens, and a named holder belongs to the token that created it.
    # This state is written first, so that the test can read it from a restored cluster.
    writers = {
        LEVEL_PAYLOADS: write_payloads,
        LEVEL_FREEZES_AND_BUILDS: write_freezes_and_builds,
        LEVEL_NAMED_HOLDERS: write_named_holders,
        LEVEL_TICKS_AND_HOLDER_REQUESTS: write_ticks_and_holder_requests,
    }
    paths = [path for since, write in writers.items() if level >= since for path in write(cluster)]
    features = {path: cluster.request("GET", path) for path in paths}
    write_access_tokens(cluster, level)
    if level >= LEVEL_IDENTITIES:
        features |= {path: cluster.request("GET", path) for path in write_identities(cluster)}

    responses = {
        "features": features,
        "locks": cluster.request("GET", "/v1/locks"),
        "value": cluster.request("GET", "/v1/values/kept/valued"),
        "history": cluster.request("GET", "/v1/history/past/one"),
        "session": cluster.request("GET", f"/v1/sessions/{session_id}"),
        "tokens": cluster.request("GET", "/v1/tokens"),
    }
    if level >= LEVEL_IDENTITIES:
        responses["usage"] = cluster.request("GET", "/v1/usage")
    cluster.wait_for_replication()
    cluster.back_up(cluster.directory / "backup.oarlock")
    cluster.stop(*NODES)

    output.mkdir()
    shutil.copyfile(cluster.directory / "backup.oarlock", output / "backup.oarlock")
    for name, response in responses.items():
        (output / f"{name}.json").write_text(json.dumps(response, indent=1, ensure_ascii=False) + "\n", "utf-8")
    for node in NODES:
        copy_trimmed(cluster.directory / f"node{node}", output / f"node{node}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Record the stored data of a release.")
    parser.add_argument("binary", type=Path, help="the oarlock binary of the release")
    parser.add_argument("output", type=Path, help="the directory to create")
    arguments = parser.parse_args()
    if arguments.output.exists():
        parser.error(f"{arguments.output} exists, and recordings never change")
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(arguments.binary.resolve(), Path(directory))
        try:
            record(cluster, arguments.output)
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()
