"""Clusters, the load on them, and their metrics. Every load raises an error if a request fails."""

import contextlib
import json
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import train
from testbed import ENVIRONMENT, TIMEOUT_S, Cluster, Node, Settings, create_certificates, eventually


class MeasurementError(Exception):
    """A request failed, or a figure cannot be computed."""


@contextlib.contextmanager
def plain_cluster(settings: Settings) -> Iterator[Cluster]:
    """Runs three nodes without TLS or authentication."""
    with Cluster(settings) as cluster:
        cluster.start()
        cluster.wait_for_highest_level()
        yield cluster


@contextlib.contextmanager
def secured_cluster(settings: Settings) -> Iterator[Cluster]:
    """Runs three nodes that use TLS with clients and peers, and require an access token."""
    with tempfile.TemporaryDirectory(prefix="oarlock-pki-") as directory:
        pki = Path(directory, "pki")
        create_certificates(pki)
        with Cluster(settings, pki=pki) as cluster:
            for node in cluster.nodes:
                node.settings["peer_tls_cert"] = f"{pki}/node-{node.id}.crt"
                node.settings["peer_tls_key"] = f"{pki}/node-{node.id}.key"
                node.settings["peer_tls_ca"] = f"{pki}/ca.crt"
            cluster.start()
            cluster.create_admin_token()
            cluster.wait_for_highest_level()
            yield cluster


def create_access_token(cluster: Cluster) -> str:
    """Returns a token with the permissions of an ordinary application."""
    body = {"name": "shop", "rights": ["acquire", "inspect"]}
    return str(cluster.leader().request("POST", "/v1/tokens", body).expect_success()["access_token"])


@contextlib.contextmanager
def running_bench(cluster: Cluster, arguments: str, token: str = "") -> Iterator[subprocess.Popen[str]]:
    """Starts `oarlock bench`, and kills it at the end of the block."""
    command = [cluster.program, "bench", "-o", "json", *arguments.split()]
    environment = ENVIRONMENT | cluster.admin_variables()
    if token:
        environment["OARLOCK_ACCESS_TOKEN"] = token
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=environment, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def bench(cluster: Cluster, arguments: str, token: str = "") -> dict[str, Any]:
    """Runs `oarlock bench`, and returns its report."""
    with running_bench(cluster, arguments, token) as process:
        output, messages = process.communicate(timeout=TIMEOUT_S)
    if process.returncode != 0:
        raise MeasurementError(f"`oarlock bench {arguments}` failed: {output}{messages}")

    # The command exits with 0 if at least one operation succeeded.
    report: dict[str, Any] = json.loads(output)
    if report["errors"] > 0 or "left_behind" in report:
        raise MeasurementError(f"requests of `oarlock bench {arguments}` failed: {output}")
    return report


def hold_locks(cluster: Cluster, total: int) -> None:
    """Acquires locks until the cluster holds `total`. They stay held for two hours."""
    leader = cluster.leader()
    missing = total - int(metric(leader, "oarlock_leases_held"))
    errors_before = count_error_responses(cluster)

    # The benchmark would release its locks at the end, so it is killed as soon as it holds them all.
    with running_bench(cluster, f"--workload idle --leader-only --live {missing} --duration 10m") as process:

        def are_held() -> bool:
            if process.poll() is not None:
                raise MeasurementError(f"cannot acquire {missing} locks: {process.communicate()}")
            return all(metric(node, "oarlock_leases_held") >= total for node in cluster.nodes)

        eventually(f"every node has {total} held locks", are_held)

    # The benchmark retries these requests with other names, and does not report that.
    if count_error_responses(cluster) > errors_before or metric(leader, "oarlock_leases_held") != total:
        raise MeasurementError(f"a request failed while {missing} locks were acquired")


def send_pairs_with_request_ids(leader: Node, pairs: int) -> None:
    """Acquires and releases locks in batches of 64, on one multiplexed connection.

    `oarlock bench` sends no request IDs, so this is the load that trains the release binary. It waits
    for a successful response to each request, and raises `TimeoutError` if one is missing.
    """
    train.train_shared_connection(leader.port, rounds=pairs // train.BATCH)


def metric(node: Node, name: str) -> float:
    """Returns the value of a metric. `name` includes the labels, if it has any."""
    value = scrape(node).get(name)
    if value is None:
        raise MeasurementError(f"node {node.id} has no metric {name}")
    return value


def mean_metric(cluster: Cluster, name: str) -> float:
    """Returns the mean of a metric over all nodes."""
    return statistics.mean(metric(node, name) for node in cluster.nodes)


def count_error_responses(cluster: Cluster) -> float:
    """Returns the number of HTTP responses of all nodes with a status other than 2xx."""
    return sum(
        value
        for node in cluster.nodes
        for series, value in scrape(node).items()
        if series.startswith("oarlock_http_requests_total{") and 'status="2' not in series
    )


def scrape(node: Node) -> dict[str, float]:
    """Returns the metrics of a node, by their name and labels."""
    lines = node.request("GET", "/metrics").expect_success().splitlines()
    samples = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
    return {series: float(value) for series, value in samples}
