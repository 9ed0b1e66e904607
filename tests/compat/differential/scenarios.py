"""The scenarios. Each starts its own clusters, and raises an exception if it finds a difference."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

import replicas
from command_lines import compare_command_lines
from pair import DifferenceError, DisturbedError, Pair, time_limit
from side import Side
from tally import Api
from testbed import ALL_PROTOCOLS, ONE_THREAD, STABLE_TIMEOUTS, Cluster, eventually
from workload import plan
from workload.plan import Workload
from workload.rare_cases import RARE_CASES

#: The highest feature level of the release, at which both clusters are pinned.
LEVEL = 9
#: Ends a scenario before the longest grace period does, which would end at different steps.
SCENARIO_LIMIT_S = 290


@dataclass
class Run:
    """One execution of one scenario."""

    name: str
    released: str
    candidate: str
    seed: int
    random_rounds: int
    is_verbose: bool
    cleanup: ExitStack = field(default_factory=ExitStack)
    #: The latest pair of clusters, which has the results and the trace.
    pair: Pair | None = None

    def start_pair(self, candidate_programs: list[str]) -> Pair:
        """Starts one node of the release as the reference, and one candidate node for each program."""
        settings = ALL_PROTOCOLS | ONE_THREAD | STABLE_TIMEOUTS | {"behaviour_level_max": LEVEL}
        settings |= {"reserve_bytes": 1 << 20, "log_segment_bytes": 1 << 20}
        clusters = []
        for programs in ([self.released], candidate_programs):
            cluster = Cluster(settings, size=len(programs), program=programs[0])
            self.cleanup.callback(cluster.close)
            for node, program in zip(cluster.nodes, programs, strict=True):
                node.program = program
                node.start("--new-cluster")
            clusters.append(cluster)

        for cluster in clusters:
            cluster.wait_until_ready()
            _wait_for_level(cluster)
        reference, candidate = (Side(cluster, self.seed) for cluster in clusters)
        self.pair = Pair(reference, candidate, Api(clusters[0].get("/openapi.json")), self.is_verbose)
        return self.pair

    def start_workload(self, pair: Pair, has_access_control: bool) -> Workload:
        return Workload(pair, f"{self.name} {self.seed}", has_access_control)


def _wait_for_level(cluster: Cluster) -> None:
    def has_risen() -> bool:
        # The level rises with the next log entry. This one uses no fencing token and no revision.
        cluster.nodes[0].request("POST", f"/v1/leases/{'1' * 32}/renew")
        levels = [node.request("GET", "/v1/cluster/level").expect_success()["level"] for node in cluster.nodes]
        return set(levels) == {LEVEL}

    eventually(f"the cluster is at feature level {LEVEL}", has_risen)


def compare_nodes(run: Run, has_access_control: bool) -> None:
    """Compares one node of each build."""
    pair = run.start_pair([run.candidate])
    with time_limit("the scenario", SCENARIO_LIMIT_S):
        workload = run.start_workload(pair, has_access_control)
        for steps in plan.FIXED_ROUNDS if has_access_control else [plan.OPTIONS, RARE_CASES, plan.PROTOCOLS]:
            workload.run_fixed_round(steps)
        for _ in range(run.random_rounds):
            workload.run_random_round()


def compare_mixed_cluster(run: Run) -> None:
    """Compares a cluster of both builds with one node of the release, and its replicas with each other.

    Each request goes to another node than the previous one, so a retry often reaches the other build.
    """
    pair = run.start_pair([run.released, run.candidate, run.released])
    mixed = pair.candidate
    term = 0

    def lead(node_id: int) -> None:
        nonlocal term
        pair.log(f"move the leadership to node {node_id}")
        replicas.move_leader(mixed, mixed.cluster.node(node_id))
        term = mixed.cluster.get("/v1/cluster")["term"]

    def check_replicas() -> None:
        pair.log("compare the snapshots of the replicas")
        replicas.check_equal(replicas.take_snapshots(mixed))

    def swap_builds() -> None:
        check_replicas()
        pair.log("restart each node with the other build")
        replicas.restart_from_snapshots(mixed, [run.candidate, run.released, run.candidate])
        lead(1)
        check_replicas()

    lead(1)
    try:
        with time_limit("the scenario", SCENARIO_LIMIT_S):
            workload = run.start_workload(pair, has_access_control=True)

            # The release leads, and then the candidate. After the swap, node 1 is a candidate.
            for fixed_rounds, interruption in (
                ([plan.OPTIONS, plan.ACCESS_AND_BATCHES], partial(lead, 2)),
                ([plan.OPTIONS, RARE_CASES], swap_builds),
                ([plan.FORMS, plan.PROTOCOLS], partial(lead, 2)),
            ):
                for steps in fixed_rounds:
                    workload.run_fixed_round(steps)
                workload.run_random_round(interruption)
                check_replicas()
    except DifferenceError as error:
        if mixed.cluster.get("/v1/cluster")["term"] != term:
            raise DisturbedError("the cluster had an unplanned election") from error
        raise


def compare_clis(run: Run) -> None:
    """Compares the CLIs. Each uses a node of its own build."""
    pair = run.start_pair([run.candidate])
    compare_command_lines(pair, (run.released, run.candidate), f"{run.name} {run.seed}")


#: The longest scenarios come first, because they run in parallel.
SCENARIOS: dict[str, Callable[[Run], None]] = {
    "mixed": compare_mixed_cluster,
    "tokens": partial(compare_nodes, has_access_control=True),
    "open": partial(compare_nodes, has_access_control=False),
    "cli": compare_clis,
}
