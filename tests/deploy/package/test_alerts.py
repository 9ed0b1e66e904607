"""Tests that each alert and each dashboard query keeps the clusters of one Prometheus apart.

tests/it/monitoring checks the rules against the metrics of real nodes. These tests use synthetic
series: one cluster has a fault, and a healthy cluster has the same instance names and values that
would hide that fault in a shared aggregation.
"""

import json
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

ROOT = Path(__file__).resolve().parents[3]
RULES = ROOT / "cluster/alerts.yml"
DAY = 86_400
LAST_BACKUP = "oarlock_last_backup_timestamp_seconds"
COMPARISON_AGE = "oarlock_comparison_age_seconds"
CLUSTER_ID = 'oarlock_cluster{id="a"}'
OTHER_CLUSTER_ID = 'oarlock_cluster{id="b"}'

# Maps a series to its first value and its increase per minute. The name "ready" stands for
# up{job="oarlock-ready"}.
Node = dict[str, tuple[float, float]]

HEALTHY: Node = {
    "up": (1, 0),
    "ready": (1, 0),
    "oarlock_ready": (1, 0),
    "oarlock_term": (1, 0),
    "oarlock_is_leader": (1, 0),
    "oarlock_log_applied_index": (100, 0),
    "oarlock_snapshot_bytes": (0, 0),
    'oarlock_build{version="1"}': (1, 0),
    CLUSTER_ID: (1, 0),
    'oarlock_limit_max{limit="streams"}': (100, 0),
}
FOREIGN: Node = {name: it for name, it in HEALTHY.items() if name != CLUSTER_ID} | {OTHER_CLUSTER_ID: (1, 0)}
LINKS_UP: Node = {f'oarlock_link_up{{from="{node}",to="4"}}': (1, 0) for node in (1, 2, 3)}
# The second cluster is also busy, runs another release, and has credentials with the same names.
NEIGHBOR: Node = {name: it for name, it in FOREIGN.items() if "build" not in name} | {
    **LINKS_UP,
    "oarlock_log_applied_index": (1_000_000, 0),
    'oarlock_build{version="2"}': (1, 0),
    "oarlock_fsync_seconds_count": (0, 1e6),
    'oarlock_fsync_seconds_bucket{le="0.01"}': (0, 1e6),
    'oarlock_fsync_seconds_bucket{le="1"}': (0, 1e6),
    'oarlock_fsync_seconds_bucket{le="+Inf"}': (0, 1e6),
    'oarlock_http_requests_total{status="200"}': (0, 1e6),
    "oarlock_redis_replies_total": (0, 1e6),
    LAST_BACKUP: (0, 60),
    COMPARISON_AGE: (3, 0),
    'oarlock_issuer_keys_age_seconds{name="github"}': (60, 0),
    'oarlock_client_certificate_left_seconds{name="ci"}': (90 * DAY, 0),
    'oarlock_token_left_seconds{name="ci"}': (90 * DAY, 0),
}
DOWN: Node = {"up": (0, 0), "ready": (0, 0)}
NOT_READY: Node = HEALTHY | {"ready": (0, 0), "oarlock_ready": (0, 0)}
FOLLOWER: Node = HEALTHY | {COMPARISON_AGE: (2.0**64, 0)}
SLOW_DISK: Node = {
    'oarlock_fsync_seconds_bucket{le="0.01"}': (0, 0),
    'oarlock_fsync_seconds_bucket{le="1"}': (0, 9),
    'oarlock_fsync_seconds_bucket{le="+Inf"}': (0, 9),
}
REJECTIONS = 'oarlock_identity_rejections_total{identity="ci",resource="locks"}'


def first_node(changes: Node) -> list[Node]:
    return [HEALTHY | changes, HEALTHY, HEALTHY]


def linked(node_id: int, blocked_id: int | None = None) -> Node:
    """Returns a healthy node of three, which can connect to all others except `blocked_id`."""
    peers = {1, 2, 3} - {node_id}
    return HEALTHY | {f'oarlock_link_up{{from="{node_id}",to="{it}"}}': (int(it != blocked_id), 0) for it in peers}


def expiry(alert: str, series: str) -> list[tuple[str, int, list[Node]]]:
    return [
        (alert, 70, first_node({series: (9 * DAY, 0)})),
        (f"{alert} {alert}Soon", 70, first_node({series: (2 * DAY, 0)})),
    ]


# The alerts that must fire, without their prefix; the minutes until then; and the cluster's nodes.
SCENARIOS: list[tuple[str, int, list[Node]]] = [
    ("", 25 * 60, first_node({})),
    ("NoLeader NodeDown NotReady", 10, [DOWN, DOWN, NOT_READY]),
    ("NoLeader NodeDown", 10, [DOWN] * 3),
    ("NodeDown", 10, [DOWN, HEALTHY, HEALTHY]),
    ("LockedOut", 10, [DOWN | {"ready": (1, 0)}] * 3),
    ("LockedOut", 10, [{"ready": (1, 0)}] * 3),
    ("GrantsNothing", 10, first_node({'oarlock_stoppage{reason="leases-full"}': (1, 0)})),
    ("StatesDiffer", 10, first_node({"oarlock_members_different": (1, 0)})),
    ("", 20, [HEALTHY | {COMPARISON_AGE: (15, 0)}, FOLLOWER, FOLLOWER]),
    ("StatesNotCompared", 20, [HEALTHY | {COMPARISON_AGE: (0, 60)}, FOLLOWER, FOLLOWER]),
    # The leader has never compared some voter, or is not scraped.
    ("StatesNotCompared", 20, [FOLLOWER] * 3),
    ("", 5, [FOLLOWER] * 3),
    ("CopiedNode", 10, first_node({"oarlock_peer_conflicts": (1, 0)})),
    ("MultipleClusters", 10, [FOREIGN, HEALTHY, HEALTHY]),
    ("CommitStalled", 10, first_node({"oarlock_commit_stalled": (1, 0)})),
    ("DiskFull", 10, first_node({"oarlock_disk_low": (1, 0), "oarlock_is_leader": (0, 0)})),
    ("DiskFull LeaderDiskFull", 10, first_node({"oarlock_disk_low": (1, 0)})),
    ("DiskHung", 10, first_node({"oarlock_disk_hung": (1, 0)})),
    ("", 10, [linked(1), linked(2), linked(3)]),
    ("LinkBlocked", 10, [linked(1, blocked_id=3), linked(2), linked(3)]),
    ("LinkBlocked", 10, [linked(1, blocked_id=3), linked(2, blocked_id=3), linked(3)]),
    ("NodeDown", 10, [linked(1, blocked_id=3), linked(2, blocked_id=3), DOWN]),
    ("Restarts", 10, first_node({"process_start_time_seconds": (0, 60)})),
    ("Elections", 10, [HEALTHY | {"oarlock_term": (1, 1)}] * 3),
    ("SlowSync", 20, first_node(SLOW_DISK)),
    ("SlowSync", 20, first_node({"oarlock_log_last_index": (0, 9), "oarlock_fsync_seconds_count": (5, 0)})),
    ("ViewHangs", 10, first_node({"oarlock_view_hangs": (1, 0)})),
    ("FreezeMissing", 10, first_node({"oarlock_freezes_missing": (1, 0)})),
    ("IssuerKeysStale", 40, first_node({'oarlock_issuer_fetch_failing{name="github"}': (1, 0)})),
    ("", 20, first_node({'oarlock_issuer_fetch_failing{name="github"}': (1, 0)})),
    ("IssuerKeysStale", 40, first_node({'oarlock_issuer_keys_age_seconds{name="github"}': (DAY, 60)})),
    ("", 60, first_node({'oarlock_issuer_keys_age_seconds{name="github"}': (0, 60)})),
    ("NoSnapshot", 20, first_node({"oarlock_log_bytes": (400_000_000, 0)})),
    ("", 20, first_node({"oarlock_log_bytes": (400_000_000, 0), "oarlock_snapshot_bytes": (50_000_000, 0)})),
    # promtool's clock starts at 0.
    ("NoBackup", 26 * 60, first_node({LAST_BACKUP: (-2 * DAY, 0)})),
    ("FarBehind", 10, first_node({"oarlock_log_applied_index": (20_000, 0)})),
    ("Full", 20, first_node({'oarlock_refusals_total{reason="leases-full"}': (0, 1)})),
    ("ServerErrors", 20, first_node({'oarlock_http_requests_total{status="503"}': (0, 9)})),
    ("RedisUnavailable", 20, first_node({'oarlock_redis_replies_total{error="LOADING"}': (0, 9)})),
    ("AuditLacksLines", 10, first_node({"oarlock_audit_entries_missing_total": (0, 1)})),
    ("AuditLacksLines", 5, first_node({"oarlock_audit_entries_missing_total": (7, 0)})),
    ("", 20, first_node({"oarlock_audit_entries_missing_total": (7, 0)})),
    ("MixedBuilds", 25 * 60, first_node({'oarlock_build{version="2"}': (1, 0)})),
    ("NearLimit", 20, first_node({'oarlock_limit_used{limit="streams"}': (80, 0)})),
    ("", 20, [HEALTHY | {'oarlock_limit_used{limit="streams"}': (79, 0)}] * 3),
    ("", 20, first_node({f'oarlock_limit_{it}{{limit="builds"}}': (100, 0) for it in ("used", "max")})),
    ("IdentityRejected", 20, first_node({REJECTIONS: (0, 1)})),
    ("", 15, first_node({REJECTIONS: (0, 1)})),
    ("", 30, first_node({REJECTIONS: (500, 0)})),
    *expiry("CertificateRunsOut", 'oarlock_certificate_left_seconds{of="api"}'),
    *expiry("ClientCertificateRunsOut", 'oarlock_client_certificate_left_seconds{name="ci"}'),
    *expiry("TokenRunsOut", 'oarlock_token_left_seconds{name="ci"}'),
]


def input_series(nodes: list[Node], label: str, minutes: int) -> list[dict[str, str]]:
    found = []
    for number, node in enumerate(nodes):
        for series, (first, step) in node.items():
            name, _, own = series.rstrip("}").partition("{")
            name, job = ("up", "oarlock-ready") if name == "ready" else (name, "oarlock")
            labels = ",".join(filter(None, [f'job="{job}",instance="oarlock-{number}"', label, own]))
            found.append({"series": f"{name}{{{labels}}}", "values": f"{first}+{step}x{minutes}"})
    return found


def case(series: list[dict[str, str]], minutes: int, alerts: str, label: str) -> dict[str, Any]:
    """Returns a promtool test in which exactly `alerts` fire, all for the cluster with `label`."""
    samples = [{"labels": f'{{alertname="Oarlock{it}",{label}}}', "value": 1} for it in alerts.split()]
    query = 'group by (alertname, cluster, namespace) (ALERTS{alertstate="firing"})'
    check = {"expr": query, "eval_time": f"{minutes}m", "exp_samples": samples}
    return {"name": alerts, "interval": "1m", "input_series": series, "promql_expr_test": [check]}


def backup_case(name: str, nodes: list[str], firing: range) -> dict[str, Any]:
    """Returns a promtool test in which OarlockNoBackup fires exactly in the hours `firing`.

    Each node has one word per day: the day of its last backup, `0` if it knows of none, or `_` if it
    is not scraped. All nodes appear on day 10, so that a timestamp of 0 is old.
    """
    series = []
    for number, days in enumerate(nodes):
        values = ["_" if day == "_" else str(int(day) * DAY) for day in ["_"] * 10 + days.split()]
        hourly = " ".join(value for value in values for _ in range(24))
        series.append({"series": f'{LAST_BACKUP}{{job="oarlock",instance="{number}"}}', "values": hourly})

    query = 'count(ALERTS{alertname="OarlockNoBackup",alertstate="firing"})'
    checks = [
        {"expr": query, "eval_time": f"{hour}h", "exp_samples": [{"labels": "{}", "value": 1}] * (hour in firing)}
        for hour in range(10 * 24, 16 * 24)
    ]
    return {"name": name, "interval": "1h", "input_series": series, "promql_expr_test": checks}


class Monitoring(unittest.TestCase):
    def evaluate(self, cases: list[dict[str, Any]], rules: Path = RULES, interval: str = "5m") -> None:
        file = Path(self.enterContext(tempfile.TemporaryDirectory()), "tests.yml")
        file.write_text(json.dumps({"rule_files": [str(rules)], "evaluation_interval": interval, "tests": cases}))
        done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def evaluate_backup_alert(self, cases: list[dict[str, Any]]) -> None:
        """Evaluates only OarlockNoBackup, because these cases span weeks."""
        (group,) = YAML().load(RULES)["groups"]
        group["rules"] = [rule for rule in group["rules"] if rule["alert"] == "OarlockNoBackup"]
        rules = Path(self.enterContext(tempfile.TemporaryDirectory()), "rules.yml")
        rules.write_text(json.dumps({"groups": [group]}))
        self.evaluate(cases, rules, interval="1h")

    def evaluate_scenarios(self, label: str, neighbor_label: str | None) -> None:
        cases = []
        for alerts, minutes, nodes in SCENARIOS:
            series = input_series(nodes, label, minutes)
            if neighbor_label:
                series += input_series([NEIGHBOR] * 5, neighbor_label, minutes)
            cases.append(case(series, minutes, alerts, label))
        self.evaluate(cases)

    def test_every_alert_has_a_scenario(self) -> None:
        (group,) = YAML().load(RULES)["groups"]
        covered = {f"Oarlock{it}" for alerts, _, _ in SCENARIOS for it in alerts.split()}
        self.assertEqual(covered, {rule["alert"] for rule in group["rules"]})

    def test_alerts_fire_for_single_cluster_without_labels(self) -> None:
        self.evaluate_scenarios("", None)

    def test_alerts_separate_clusters_by_cluster_label(self) -> None:
        self.evaluate_scenarios('cluster="prod"', 'cluster="stage"')

    def test_alerts_separate_clusters_by_namespace_label(self) -> None:
        self.evaluate_scenarios('namespace="prod"', 'namespace="stage"')

    def test_cluster_without_targets_pages(self) -> None:
        cases = [case([], 10, "NoLeader", "")]
        for name in ["cluster", "namespace"]:
            label = f'{name}="prod"'
            vanished = input_series([HEALTHY] * 3, label, 5)
            both = vanished + input_series([NEIGHBOR] * 3, f'{name}="stage"', 90)
            cases += [case(both, 30, "NoLeader", label), case(both, 90, "", label)]
            cases += [case(vanished, 30, "NoLeader", label), case(vanished, 90, "NoLeader", "")]
        self.evaluate(cases)

    def test_adding_cluster_label_pages_nobody(self) -> None:
        series = input_series([HEALTHY] * 3, "", 5) + input_series([HEALTHY] * 3, 'cluster="prod"', 30)
        self.evaluate([case(series, 30, "", "")])

    def test_new_cluster_pages_for_an_hour(self) -> None:
        series = input_series([{"up": (1, 0), "ready": (1, 0)}], "", 90)
        for cluster_id, values in {"old": "1x10", "new": "_x15 1x75"}.items():
            series.append({"series": f'oarlock_cluster{{job="oarlock",id="{cluster_id}"}}', "values": values})
        alerts_by_minute = {10: "", 20: "MultipleClusters", 65: "MultipleClusters", 80: ""}
        self.evaluate([case(series, minute, alerts, "") for minute, alerts in alerts_by_minute.items()])

    def test_audit_alert_fires_once_for_each_gap(self) -> None:
        # The values of the counter, and the minutes at which the alert fires.
        histories = {
            "0x19 3x99 stale 3x60": (20, 25),
            "0x19 3x99 stale _x29 3x30": (20, 25),
            # The node is down for half an hour, and counts a gap at its start.
            "0x19 stale _x29 3x130": (50, 55),
            "0x19 3x99 stale _x29 2x30": (20, 25, 150, 155),
        }
        cases = []
        for values, firing in histories.items():
            series = input_series([{"up": (1, 0), "ready": (1, 0)}], "", 180)
            series.append({"series": 'oarlock_audit_entries_missing_total{job="oarlock"}', "values": values})
            cases += [case(series, it, "AuditLacksLines" if it in firing else "", "") for it in range(0, 180, 5)]
        self.evaluate(cases)

    def test_backup_alert_ignores_changes_of_nodes(self) -> None:
        histories = {
            "backups go to different nodes": ["10 10 10 13 13 13", "0 11 11 11 14 14", "0 0 12 12 12 15"],
            "the node restarts, and one backup fails": ["10 11 0 13 14 15", "0 0 0 0 0 0"],
            "the node is replaced, and one backup fails": ["10 11 _ _ _ _", "_ _ 0 13 14 15"],
            "the cluster is removed": ["10 11 _ _ _ _"],
        }
        self.evaluate_backup_alert([backup_case(name, nodes, range(0)) for name, nodes in histories.items()])

    def test_backup_alert_fires_until_next_backup(self) -> None:
        # The threshold is exceeded at the first evaluation after 25 hours, and `for` adds 25 more.
        after_day_11 = range(11 * 24 + 51, 16 * 24)
        without_backup = range(10 * 24 + 25, 16 * 24)
        cases = [
            backup_case("backups stop", ["10 11 11 11 11 11"], after_day_11),
            backup_case("the node restarts", ["10 11 0 0 0 0"], after_day_11),
            backup_case("the node is replaced", ["10 11 _ _ _ _", "_ _ 0 0 0 0"], after_day_11),
            backup_case("no node responds for a day", ["10 11 11 _ 0 0"], after_day_11),
            backup_case("backups resume", ["10 11 11 11 11 15"], range(after_day_11.start, 15 * 24)),
            backup_case("there never was a backup", ["0 0 0 0 0 0"], without_backup),
            backup_case("a clock is a year ahead", ["375 375 375 375 375 375"], without_backup),
        ]
        self.evaluate_backup_alert(cases)

    def test_dashboard_queries_select_one_cluster(self) -> None:
        dashboard = json.loads((ROOT / "cluster/grafana.json").read_text())
        self.assertLessEqual({"cluster", "namespace"}, {it["name"] for it in dashboard["templating"]["list"]})
        queries = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
        for query in queries:
            for selector in re.findall(r"\b(?:oarlock|process)_\w+({.*?})?", query):
                self.assertIn('cluster="$cluster",namespace="$namespace"', selector, query)
        # promtool also parses each query. None may return data of the cluster that is not selected.
        checks = [{"expr": query, "eval_time": "10m", "exp_samples": []} for query in queries]
        series = input_series([NEIGHBOR], 'cluster="stage"', 10)
        self.evaluate([{"interval": "1m", "input_series": series, "promql_expr_test": checks}])
