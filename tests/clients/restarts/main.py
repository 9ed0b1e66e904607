"""Restarts the nodes one after the other behind HAProxy, and fails if any client gets an error."""

from __future__ import annotations

import argparse
import contextlib
import socket
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator

from clients import CLIENTS, HOST, Ports
from testbed import ALL_PROTOCOLS, ONE_THREAD, STABLE_TIMEOUTS, TIMEOUT_S, Cluster, LoadBalancer, Node, eventually

#: Pause of a client between two cycles, which leaves CPU time for the nodes.
PAUSE_S = 0.05
#: Times for which a node stays down. HAProxy marks it down after 2 to 3 s, so some nodes return just
#: before that. `None` is a reboot of the node's host, which lasts until HAProxy has marked it down.
DOWNTIMES_S = (0, None, 1.5, 0, 2, 0, 1, 0, 2, 0, 1.5)
#: Linux's socket option that drops packets with a lower TTL. Packets on loopback have a TTL of 64.
IP_MINTTL = 21
#: The bound that docs/operations/upgrade.md states.
STOP_S_MAX = 10


class Worker(threading.Thread):
    """Runs one client until it is told to stop, and restarts the client after a failure."""

    def __init__(self, client: Callable[[Ports], Iterator[None]], ports: Ports) -> None:
        super().__init__(name=client.__name__, daemon=True)
        self._client = client
        self._ports = ports
        self.stop = threading.Event()
        self.cycles = 0
        self.failures = 0

    def run(self) -> None:
        while not self.stop.wait(PAUSE_S):
            try:
                for _ in self._client(self._ports):
                    self.cycles += 1
                    if self.stop.wait(PAUSE_S):
                        return
            except Exception as error:
                self.failures += 1
                print(f"FAILED: {self.name}: {traceback.format_exception_only(error)[-1]}", end="", flush=True)


def wait_for_next_cycle(workers: list[Worker]) -> None:
    before = {worker: worker.cycles + worker.failures for worker in workers}

    def have_all_continued() -> bool:
        return all(worker.cycles + worker.failures > count for worker, count in before.items())

    eventually("every client has finished a cycle", have_all_continued)


def reboot_host(balancer: LoadBalancer, node: Node) -> None:
    """Drops all packets to the client ports of a stopped node, until HAProxy has marked it down.

    An attempt to connect then takes 1 s instead of microseconds. If HAProxy still sends connections to
    the node, some are therefore in progress when it closes the node's sessions.
    """
    with contextlib.ExitStack() as listeners:
        for port in (node.port, node.redis_port):
            listener = listeners.enter_context(socket.socket())
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
            listener.bind((HOST, port))
            listener.listen()

        eventually("HAProxy has marked the node down", lambda: balancer.is_marked_down(node))


def restart(cluster: Cluster, balancer: LoadBalancer, node: Node, downtime_s: float | None) -> float:
    """Restarts a node as an operator does. Returns the seconds that it took to stop."""
    # No node is ready during a transfer of leadership. If a check fails for that reason after two have
    # failed for the node's own restart, HAProxy closes its connections.
    eventually("HAProxy has seen every node ready", balancer.has_passed_all_checks)

    role = "leader" if node is cluster.leader() else "follower"
    print(f"restarting node {node.id}, a {role}", flush=True)
    started = time.monotonic()
    node.stop()
    stop_s = time.monotonic() - started
    if downtime_s is None:
        reboot_host(balancer, node)
    else:
        time.sleep(downtime_s)
    cluster.heal()
    return stop_s


def run(cluster: Cluster, rounds: int) -> bool:
    """Returns whether all restarts went unnoticed."""
    stops_s: list[float] = []
    balancer = LoadBalancer(cluster)
    ports = Ports(http=balancer.http_port, redis=balancer.redis_port)
    with contextlib.ExitStack() as cleanup:
        workers = [Worker(client, ports) for client in CLIENTS]
        for worker in workers:
            worker.start()
            cleanup.callback(worker.join, TIMEOUT_S)
        for worker in workers:
            cleanup.callback(worker.stop.set)

        wait_for_next_cycle(workers)
        for number, node in enumerate(cluster.nodes * rounds):
            stops_s.append(restart(cluster, balancer, node, DOWNTIMES_S[number % len(DOWNTIMES_S)]))
            wait_for_next_cycle(workers)

    cycles: Counter[str] = Counter()
    for worker in workers:
        cycles[worker.name] += worker.cycles
    failures = sum(worker.failures for worker in workers)
    print("cycles:", ", ".join(f"{name} {count}" for name, count in cycles.items()))
    print(f"{len(stops_s)} restarts, {failures} failures; the longest stop took {max(stops_s):.1f} s")
    return failures == 0 and max(stops_s) <= STOP_S_MAX


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=30, help="how often each of the three nodes restarts")
    parser.add_argument("--long-timeouts", action="store_true", help="avoid elections on a busy host")
    options = parser.parse_args()

    timeouts = STABLE_TIMEOUTS if options.long_timeouts else {}
    with Cluster(ALL_PROTOCOLS | ONE_THREAD | timeouts) as cluster:
        cluster.start()
        if run(cluster, options.rounds):
            return 0
        for log in sorted(cluster.directory.glob("*.log")):
            print(f"== {log.name}", *log.read_text().splitlines()[-40:], sep="\n")
        return 1


if __name__ == "__main__":
    sys.exit(main())
