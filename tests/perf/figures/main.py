"""Measures figures of docs/benchmarks.md on new three-node clusters, and prints the result of each.

OARLOCK_BIN is the binary to measure. The nodes keep their data under TMPDIR, which must be on the disk
that the figures are for. A run fails if a request fails or a figure cannot be computed.
"""

import argparse
import math
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))
sys.path.append(str(Path(__file__).resolve().parents[3] / "cluster/package"))

import load
import waiters
from load import MeasurementError
from testbed import ALL_PROTOCOLS, STABLE_TIMEOUTS, Cluster, Settings

MEMORY_METRIC = "process_resident_memory_bytes"
REQUEST_IDS_METRIC = "oarlock_answers_remembered"

#: The lines to print, by the name of their figure.
Lines = dict[str, str]


@dataclass(frozen=True)
class Plan:
    """The sizes of all measurements. The defaults are those of the published figures."""

    settings: Settings
    #: Pairs before a cluster's throughput is measured. They fill the history, which has 65,536 grants.
    warmup_pairs: int = 70_000
    #: A ratio is the median of this many rounds, each with one run of both variants.
    rounds: int = 3
    #: The arguments of `oarlock bench` that set the length of one run.
    run_length: str = "--warmup 500ms --duration 2s"

    few_locks: int = 1_000
    #: Below this number, caches and buffers grow too, and would be counted as memory of the locks.
    memory_baseline_locks: int = 200_000
    many_locks: int = 1_000_000
    #: The time for a node to write new locks to its state store, before its memory is read.
    settle_s: float = 3

    #: Pairs that fill the history, the event buffer and sled's cache.
    id_warmup_pairs: int = 192_000
    #: The measured pairs are sent in steps, so that a slow host can stop before the first IDs expire.
    id_step_pairs: int = 16_000
    id_steps_min: int = 8
    id_steps_max: int = 28
    #: Nodes retain a request ID for 60 s. Later IDs would reuse the memory of the expired ones.
    id_retention_s: float = 60

    idle_length: str = "--warmup 5s --duration 30s"

    waiter_counts: tuple[int, ...] = (10, 100, 1_000)
    hand_overs: int = 50


FULL = Plan(settings={})
#: Counts replace durations, and the Raft timeouts are long, so that the run passes on a busy host.
QUICK = Plan(
    settings=STABLE_TIMEOUTS,
    warmup_pairs=64,
    rounds=1,
    run_length="--operations 128",
    few_locks=10,
    memory_baseline_locks=200,
    many_locks=1_000,
    settle_s=0,
    id_warmup_pairs=64,
    id_step_pairs=64,
    id_steps_min=2,
    id_steps_max=2,
    id_retention_s=math.inf,
    idle_length="--warmup 100ms --duration 200ms",
    waiter_counts=(3,),
    hand_overs=3,
)


@dataclass(frozen=True)
class Clients:
    """64 clients with a connection each, which acquire and release their own locks."""

    cluster: Cluster
    is_leader_only: bool = True
    token: str = ""

    def pairs_per_s(self, length: str) -> float:
        """Runs the clients, and returns their throughput."""
        arguments = f"--clients 64 {length}" + (" --leader-only" if self.is_leader_only else "")
        return float(load.bench(self.cluster, arguments, self.token)["operations_per_s"])


def compare_throughput(plan: Plan, variant: Clients, baseline: Clients) -> str:
    """Runs both in turn, and describes the throughput of `variant` as a percentage of that of `baseline`."""
    for clients in (variant, baseline):
        clients.pairs_per_s(f"--operations {plan.warmup_pairs}")

    rates: dict[Clients, list[float]] = {variant: [], baseline: []}
    for number in range(plan.rounds):
        # Alternate the order, so that a host that slows down does not always favor the same variant.
        for clients in (variant, baseline) if number % 2 else (baseline, variant):
            rates[clients].append(clients.pairs_per_s(plan.run_length))

    percentages = [100 * rate / base for rate, base in zip(rates[variant], rates[baseline], strict=True)]
    return (
        f"{statistics.median(percentages):.0f} % (range {min(percentages):.0f} to {max(percentages):.0f} %; "
        f"medians {statistics.median(rates[variant]):,.0f} and {statistics.median(rates[baseline]):,.0f} pairs/s)"
    )


def measure_tls(plan: Plan) -> Lines:
    with load.secured_cluster(plan.settings) as secured, load.plain_cluster(plan.settings) as plain:
        result = compare_throughput(plan, Clients(secured, token=load.create_access_token(secured)), Clients(plain))
    return {"tls": f"throughput with TLS and an access token, relative to neither: {result}"}


def measure_followers(plan: Plan) -> Lines:
    with load.plain_cluster(plan.settings) as cluster:
        result = compare_throughput(plan, Clients(cluster, is_leader_only=False), Clients(cluster))
    return {"followers": f"throughput at all nodes, relative to the leader only: {result}"}


def measure_held_locks(plan: Plan) -> Lines:
    """Measures two figures, because acquiring the locks takes most of the time of either."""
    with load.plain_cluster(plan.settings) as large:
        memory_before = memory_with_locks(plan, large, plan.memory_baseline_locks)
        memory_after = memory_with_locks(plan, large, plan.many_locks)
        with load.plain_cluster(plan.settings) as small:
            load.hold_locks(small, plan.few_locks)
            result = compare_throughput(plan, Clients(large), Clients(small))

    bytes_per_lock = (memory_after - memory_before) / (plan.many_locks - plan.memory_baseline_locks)
    return {
        "million": f"throughput with {plan.many_locks:,} held locks, relative to {plan.few_locks:,}: {result}",
        "lock-memory": f"{bytes_per_lock:.0f} bytes per held lock and node "
        f"(from {plan.memory_baseline_locks:,} to {plan.many_locks:,} locks)",
    }


def memory_with_locks(plan: Plan, cluster: Cluster, locks: int) -> float:
    """Fills the cluster up to this number of held locks, and returns the resident bytes of one node."""
    load.hold_locks(cluster, locks)
    time.sleep(plan.settle_s)
    return load.mean_metric(cluster, MEMORY_METRIC)


def measure_request_id_memory(plan: Plan) -> Lines:
    with load.plain_cluster(plan.settings) as cluster:
        leader = cluster.leader()
        started_at = time.monotonic()
        load.send_pairs_with_request_ids(leader, plan.id_warmup_pairs)
        memory_before = load.mean_metric(cluster, MEMORY_METRIC)
        ids_before = load.metric(leader, REQUEST_IDS_METRIC)

        for _ in range(plan.id_steps_max):
            # The rest of the retention time is for the last step.
            if time.monotonic() - started_at > 0.85 * plan.id_retention_s:
                break
            load.send_pairs_with_request_ids(leader, plan.id_step_pairs)

        memory_after = load.mean_metric(cluster, MEMORY_METRIC)
        ids_after = load.metric(leader, REQUEST_IDS_METRIC)
        elapsed_s = time.monotonic() - started_at

    summary = f"from {ids_before:,.0f} to {ids_after:,.0f} IDs, in {elapsed_s:.0f} s with the warm-up"
    ids_min = plan.id_steps_min * plan.id_step_pairs
    if ids_after - ids_before < ids_min or elapsed_s > plan.id_retention_s:
        raise MeasurementError(f"the figure needs {ids_min:,} new request IDs before any expires, but got {summary}")
    bytes_per_id = (memory_after - memory_before) / (ids_after - ids_before)
    return {"request-id-memory": f"{bytes_per_id:.0f} bytes per retained request ID and node ({summary})"}


def measure_idle(plan: Plan) -> Lines:
    with load.plain_cluster(plan.settings) as cluster:
        pids = ",".join(str(node.process.pid) for node in cluster.nodes if node.process is not None)
        report = load.bench(cluster, f"--workload idle --pids {pids} {plan.idle_length}")
    if "nodes" not in report:
        raise MeasurementError("`oarlock bench` could not read the CPU and memory usage of the nodes")

    # The report has the sums over all nodes.
    nodes = report["nodes"]
    cpu_percent = 100 * nodes["cpu_cores"] / nodes["processes"]
    memory_mib = nodes["memory_mib"] / nodes["processes"]
    return {"idle": f"{cpu_percent:.1f} % of a core and {memory_mib:.0f} MiB per node"}


def measure_waiters(plan: Plan) -> Lines:
    rows = []
    for protocol in waiters.PROTOCOLS:
        for count in plan.waiter_counts:
            # In a used cluster, the departure of the previous crowd would be measured too.
            with load.plain_cluster(plan.settings | ALL_PROTOCOLS) as cluster:
                rows.append(waiters.measure(cluster, protocol, count, plan.hand_overs))
    return {"waiters": "\n".join(["the cost of one hand-over", waiters.TABLE_HEAD, *rows])}


FIGURES: dict[str, Callable[[Plan], Lines]] = {
    "tls": measure_tls,
    "followers": measure_followers,
    "million": measure_held_locks,
    "lock-memory": measure_held_locks,
    "request-id-memory": measure_request_id_memory,
    "idle": measure_idle,
    "waiters": measure_waiters,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(FIGURES)}; by default all")
    parser.add_argument("--quick", action="store_true", help="use tiny sizes, which only test this program")
    arguments = parser.parse_args()
    for name in arguments.names:
        if name not in FIGURES:
            parser.error(f"unknown figure {name}; choose from {', '.join(FIGURES)}")

    if arguments.quick:
        print("With --quick, the sizes are too small for the figures to mean anything.", flush=True)
    lines: Lines = {}
    for name in arguments.names or FIGURES:
        if name not in lines:
            try:
                lines |= FIGURES[name](QUICK if arguments.quick else FULL)
            except MeasurementError as error:
                sys.exit(f"{name}: {error}")
        print(f"{name}: {lines[name]}", flush=True)


if __name__ == "__main__":
    main()
