#!/usr/bin/env python3
"""Records the stored data of a release: `record.py BINARY tests/compat/released/COMMIT`.

Starts three nodes of BINARY on loopback, writes one example of each kind of state that the release
supports, and saves the data directories, a backup and the API's responses. README.md describes the
result, and the tests in `tests/it/cluster/released` check it.
"""

import argparse
import json
import re
import shutil
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import testbed
from testbed import HOST, TIMEOUT_S, Node, encode_redis, eventually

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS

# The feature levels that introduced each kind of state (docs/internals/storage.md).
LEVEL_PAYLOADS = 3
LEVEL_QUOTAS = 4
LEVEL_FREEZES_AND_BUILDS = 5
LEVEL_NAMED_HOLDERS = 6
LEVEL_INCARNATIONS = 6
LEVEL_TICKS_AND_HOLDER_REQUESTS = 7
LEVEL_IDENTITIES = 7
LEVEL_PIPELINES_AND_FAILURES = 8
LEVEL_EARLY_TICKS = 8
LEVEL_CLOSED_CONNECTIONS = 8
LEVEL_EXTENDED_JWTS = 8

# The public key of the recorded JWT issuer.
ISSUER_KEY = {
    "kid": "key-1",
    "kty": "EC",
    "crv": "P-256",
    "x": "TvgL1l_D53zrDhWv6XdxWNbhKibepdKghQ1f8CJcZkY",
    "y": "PLK_ziPSRA5UWAzX_7XfIi8GYwWb9wNRP6gCakosWQI",
}


class Cluster(testbed.Cluster):
    """Sends requests to node 1, and repeats them while it has no leader or a lower feature level."""

    def request(self, method: str, path: str, body: object = None, token: str | None = None) -> dict[str, Any]:
        def send() -> testbed.Response | None:
            response = self.node(1).request(method, path, body, token)
            return None if response.status == 503 else response

        response: dict[str, Any] = eventually(f"node 1 serves {method} {path}", send).expect_success()
        return response

    def acquire(self, lock: str, token: str | None = None, **fields: object) -> dict[str, Any]:
        return self.request("POST", f"/v1/locks/{lock}", fields, token)

    def report_failure(self, lease_id: str, result: str, *, keep: bool = False) -> None:
        report = {"lease_ids": [lease_id], "result": result, "reason": "exit code 3", "keep": keep}
        (lease,) = self.request("POST", "/v1/failures", report)["leases"]
        # The response has status 200 even if the report was rejected for this lease.
        if lease["status"] != ("kept" if keep else "released"):
            raise RuntimeError(f"the failure report was not applied: {lease}")

    def post_concurrently(self, paths: list[str], body: object, token: str) -> None:
        """Sends all requests before it reads the first response."""
        with ExitStack() as stack:
            connections = {
                path: stack.enter_context(closing(HTTPConnection(self.node(1).endpoint, timeout=TIMEOUT_S)))
                for path in paths
            }
            for connection in connections.values():
                connection.connect()
            for path, connection in connections.items():
                connection.request("POST", path, json.dumps(body), {"Authorization": f"Bearer {token}"})
            for path, connection in connections.items():
                response = connection.getresponse()
                if response.status != 200:
                    raise RuntimeError(f"POST {path}: {response.status} {response.read()!r}")

    def redis_set(self, *arguments: bytes) -> None:
        def is_set() -> bool:
            with socket.create_connection((HOST, self.node(1).redis_port), TIMEOUT_S) as connection:
                connection.sendall(encode_redis("SET", *arguments))
                return connection.makefile("rb").readline() == b"+OK\r\n"

        eventually("node 1 accepts SET", is_set)

    def feature_level(self) -> int:
        """Returns the highest feature level that the binary supports."""
        metrics = self.node(1).request("GET", "/metrics").expect_success()
        return int(re.findall(r'^oarlock_build\S*\{.*level="(\d+)"', metrics, re.MULTILINE)[0])

    def wait_for_replication(self) -> None:
        """Waits until every node has applied the entries that node 1 has applied."""

        def applied_index(node: Node) -> int:
            return node.request("GET", "/v1/cluster").expect_success()["applied_index"] or 0

        index = applied_index(self.node(1))
        eventually(f"all nodes have applied entry {index}", lambda: min(map(applied_index, self.nodes)) >= index)


def stop(*nodes: Node) -> None:
    """Shuts the nodes down gracefully, so that they flush their state stores."""
    with ThreadPoolExecutor(len(nodes)) as threads:
        statuses = list(threads.map(Node.stop, nodes))
    if any(statuses):
        raise RuntimeError(f"the nodes exited with the statuses {statuses}")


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
    """Writes two Redis keys. Like the other writers of a feature, returns the GET paths that show the result."""
    cluster.redis_set(b"binary", b"\x00\xff\r\n")
    cluster.redis_set(b"expiring", b"worker-7", b"PX", b"%d" % DAY_MS)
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


def write_pipelines_and_failures(cluster: Cluster) -> list[str]:
    """Writes the builds of two pipelines on one lock, and each result of a failure report."""
    lease_id = cluster.acquire("ci/site", owner="ci", ttl_ms=DAY_MS, build=12, pipeline="docs")["lease_id"]
    cluster.request("DELETE", f"/v1/leases/{lease_id}")
    cluster.acquire("ci/site", owner="ci", ttl_ms=DAY_MS, build=3, pipeline="shop")

    # Only the stopped job starts its lock-delay.
    job = {"owner": "ci", "ttl_ms": DAY_MS, "lock_delay_ms": HOUR_MS}
    for result in ("failed", "stopped"):
        cluster.report_failure(cluster.request("POST", f"/v1/locks/job/{result}", job)["lease_id"], result)

    def keep_failed_build(build: int) -> None:
        # With a pipeline, the kept lease has both the layers `TaggedOptions` and `Retained`.
        lease = cluster.acquire("job/kept", owner="ci", ttl_ms=DAY_MS, build=build, pipeline="schema")
        cluster.report_failure(lease["lease_id"], "failed", keep=True)

    keep_failed_build(1)
    cluster.request("DELETE", f"/v1/kept/job/kept?request_id={'fedcba9876543210' * 2}")
    # A retry of the release must not end this second lease.
    keep_failed_build(2)
    jobs = ("job/failed", "job/stopped", "job/kept")
    return ["/v1/locks/ci/site", *(f"/v1/{view}/{lock}" for view in ("locks", "history") for lock in jobs)]


def write_early_tick(cluster: Cluster) -> list[str]:
    """Starts a job twice in one period, so that the second run takes the tick of the next period.

    The starts must be at least 90 % of the period apart, and a node ignores a start time that is
    more than half a period from its own clock. The period is therefore about a day, and chosen so
    that the current time is in its middle. The starts are then at 4 % and at 96 % of the period.
    """
    now_ms = time.time_ns() // 1_000_000
    period_ms = int(now_ms / (now_ms // DAY_MS + 0.5))
    distance_ms = period_ms * 46 // 100
    for started_ms in (now_ms - distance_ms, now_ms + distance_ms):
        once = {"period_ms": period_ms, "started_ms": started_ms}
        lease_id = cluster.acquire("cron/early", owner="host-1", ttl_ms=DAY_MS, once=once)["lease_id"]
        cluster.request("DELETE", f"/v1/leases/{lease_id}")
    return ["/v1/locks/cron/early"]


def write_closed_waiter(cluster: Cluster) -> list[str]:
    """Closes the connection of a waiter, so that the leader logs `DetachClosed`."""

    def queue_length() -> int:
        return int(cluster.request("GET", "/v1/locks/queue/closed")["queue_length"])

    cluster.acquire("queue/closed", owner="keeper", ttl_ms=None)
    waiter = {"owner": "exited", "ttl_ms": DAY_MS, "wait_ms": HOUR_MS, "grace_ms": 300_000}
    with closing(HTTPConnection(cluster.node(1).endpoint, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", "/v1/locks/queue/closed", json.dumps(waiter))
        eventually("the waiter is queued", lambda: queue_length() == 1)

    # After a plain `Detach`, the waiter would stay for all five minutes of its grace period.
    eventually("the closed waiter has left the queue", lambda: queue_length() == 0, timeout_s=60)
    return ["/v1/locks/queue/closed"]


def write_access_tokens(cluster: Cluster, level: int) -> None:
    """Creates two access tokens, which turns authentication on."""
    cluster.create_admin_token()
    quotas = {"locks": 2, "sessions": 1} if level >= LEVEL_QUOTAS else {}
    identity = {"name": "ci", "rights": ["acquire:kept/", "inspect:kept/"], **quotas}
    token = cluster.request("POST", "/v1/tokens", identity)["access_token"]
    # If the token has quotas, the state machine charges this lock and this session to them.
    cluster.acquire("kept/charged", token, owner="ci", ttl_ms=None)
    cluster.request("POST", "/v1/sessions", {"owner": "ci", "ttl_ms": DAY_MS}, token)


def write_identities(cluster: Cluster, level: int) -> list[str]:
    """Writes an issuer, identities, and state that is charged to the account of one of them."""
    issuer = {"name": "k8s", "url": "https://issuer.example", "keys": {"keys": [ISSUER_KEY]}}
    cluster.request("POST", "/v1/issuers", issuer)
    jwt = {"issuer": "k8s", "audience": "oarlock:locks/mail", "claims": {"/kubernetes.io/namespace": "mail"}}
    quotas = {"locks": 30, "connections": 20, "cpu_ms_per_second": 100, "payload_bytes": 4096, "freezes": 2}
    identities: list[dict[str, object]] = [
        {"name": "mail", "rights": ["acquire:mail/"], "jwt": jwt},
        {"name": "search", "rights": ["acquire:search/", "inspect:search/"], "quotas": quotas},
    ]
    if level >= LEVEL_EXTENDED_JWTS:
        extended = {"jwt": jwt | {"audience": "oarlock:locks/network"}, "jwt_extension_ms": 2 * HOUR_MS}
        identities.append({"name": "network", "rights": ["acquire:network/"], **extended})
    cluster.request("POST", "/v1/identities", {"identities": identities})

    token = cluster.request("POST", "/v1/tokens", {"name": "search"})["access_token"]
    cluster.acquire("search/deploy", token, owner="ci", ttl_ms=None, build=7)
    cluster.acquire("search/reindex", token, owner="host-1", ttl_ms=DAY_MS, once={"period_ms": DAY_MS})
    if level >= LEVEL_PIPELINES_AND_FAILURES:
        # The account is charged for the build number of a pipeline, and for a kept lock.
        lease = cluster.acquire("search/schema", token, owner="ci", ttl_ms=DAY_MS, build=5, pipeline="schema")
        cluster.report_failure(lease["lease_id"], "failed", keep=True)
    write_compact_entry(cluster, token)
    return ["/v1/issuers", "/v1/identities"]


def write_compact_entry(cluster: Cluster, token: str) -> None:
    """Sends concurrent acquires with equal metadata, which the leader batches into a compact entry."""
    subject = "repo:acme/search:ref:refs/heads/main"
    paths = [f"/v1/locks/search/shard-{number}" for number in range(6)]
    cluster.post_concurrently(paths, {"owner": "indexer", "ttl_ms": None, "metadata": {"subject": subject}}, token)
    cluster.wait_for_replication()
    log = b"".join(segment.read_bytes() for segment in cluster.node(1).data_dir.glob("log/*.seg"))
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
    cluster.start()
    level = cluster.feature_level()
    session_id = write_basic_state(cluster)

    if level >= LEVEL_INCARNATIONS:
        # Gives node 3 a second incarnation in its file `starts`.
        cluster.wait_for_replication()
        stop(cluster.node(3))
        cluster.heal()

    # A restore drops the access tokens, and a named holder belongs to the token that created it.
    # This state is written first, so that the test can read it from a restored cluster.
    writers = [
        (LEVEL_PAYLOADS, write_payloads),
        (LEVEL_FREEZES_AND_BUILDS, write_freezes_and_builds),
        (LEVEL_NAMED_HOLDERS, write_named_holders),
        (LEVEL_TICKS_AND_HOLDER_REQUESTS, write_ticks_and_holder_requests),
        (LEVEL_PIPELINES_AND_FAILURES, write_pipelines_and_failures),
        (LEVEL_EARLY_TICKS, write_early_tick),
        (LEVEL_CLOSED_CONNECTIONS, write_closed_waiter),
    ]
    paths = [path for since, write in writers if level >= since for path in write(cluster)]
    features = {path: cluster.request("GET", path) for path in paths}
    write_access_tokens(cluster, level)
    if level >= LEVEL_IDENTITIES:
        features |= {path: cluster.request("GET", path) for path in write_identities(cluster, level)}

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
    cluster.oarlock("backup", cluster.directory / "backup.oarlock")
    stop(*cluster.nodes)

    output.mkdir()
    shutil.copyfile(cluster.directory / "backup.oarlock", output / "backup.oarlock")
    for name, response in responses.items():
        (output / f"{name}.json").write_text(json.dumps(response, indent=1, ensure_ascii=False) + "\n", "utf-8")
    for node in cluster.nodes:
        copy_trimmed(node.data_dir, output / f"node{node.id}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Record the stored data of a release.")
    parser.add_argument("binary", type=Path, help="the oarlock binary of the release")
    parser.add_argument("output", type=Path, help="the directory to create")
    arguments = parser.parse_args()
    if arguments.output.exists():
        parser.error(f"{arguments.output} exists, and recordings never change")
    with Cluster(program=str(arguments.binary.resolve())) as cluster:
        record(cluster, arguments.output)


if __name__ == "__main__":
    main()
