"""Tests `oarlock gate` with the freeze policy, and runs the commands of its guide."""

import contextlib
import json
import queue
import subprocess
import threading
import time
import unittest
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import yaml

import plane
from plane import DIRECT, LAB, SERVER, TOKEN, api
from shell import block
from shop import FREEZES, Gate, ShopTest, workload
from testbed import eventually

KINDS = ["Deployment", "StatefulSet", "DaemonSet", "CronJob", "Rollout"]
MESSAGE = "prod/ is frozen by anna: migration"
# What Flagger sends for a `confirm-rollout` webhook.
CANARY = {"name": "web", "namespace": "shop", "phase": "Waiting"}


def moment(delay_s: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + delay_s))


class DelayingProxy(ThreadingHTTPServer):
    """Acts like `kubectl proxy`, but holds back patches while `is_open` is not set."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ProxyHandler)
        self.is_open, self.is_delaying = threading.Event(), threading.Event()
        self.is_open.set()
        self.delayed_statuses: queue.Queue[int] = queue.Queue()
        threading.Thread(target=self.serve_forever, daemon=True).start()


class ProxyHandler(BaseHTTPRequestHandler):
    server: DelayingProxy

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_delayed = self.command == "PATCH" and not self.server.is_open.is_set()
        # After a timeout, the gate retries with a newer state. Only its first patch is delivered.
        if is_delayed and self.server.is_delaying.is_set():
            return
        if is_delayed:
            self.server.is_delaying.set()
            self.server.is_open.wait()
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": self.headers["Content-Type"]}
        try:
            response = DIRECT.open(
                urllib.request.Request(SERVER + self.path, body or None, headers, method=self.command)
            )
        except urllib.error.HTTPError as error:
            response = error
        if is_delayed:
            self.server.delayed_statuses.put(response.status)
        with response, contextlib.suppress(OSError):
            self.wfile.write(b"HTTP/1.0 %d -\r\n\r\n%s" % (response.status, response.read()))

    do_GET = do_PATCH = forward


class GateTest(ShopTest):
    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(self.thaw_all)

    def freeze(self, name: str = "prod/", *options: str, reason: str = "migration") -> None:
        self.oarlock("freeze", name, "--owner", "anna", "--reason", reason, "--for", "1h", *options)

    def mark_frozen(self, message: str | None = MESSAGE, holder: str | None = None) -> None:
        """Writes the annotations of a gate, for tests of the policy alone. `None` thaws."""
        annotations = {"oarlock/frozen": message, "oarlock/pass": holder}
        api("PATCH", "/api/v1/namespaces/shop", {"metadata": {"annotations": annotations}})
        eventually("the policy has the new state", lambda: bool(self.rejection()) == bool(message))

    def thaw_all(self) -> None:
        self.oarlock.heal()
        freezes = json.loads(self.oarlock("freezes", "--output", "json"))["freezes"]
        for name in {it["name"] for it in freezes}:
            self.oarlock("thaw", name, "--reason", "test")

    def acquire(self, lock: str, *options: str) -> dict:
        return json.loads(self.oarlock("acquire", lock, "--ttl", "1h", "--output", "json", *options))


class Freezes(GateTest):
    def test_installation_check_of_the_guide_is_rejected(self) -> None:
        self.start_gate()
        check = block(FREEZES, "Install", 2).strip()
        self.assertIn("prod/shop is frozen", self.shell.fails(check))

    def test_freeze_rejects_every_tool_until_thaw(self) -> None:
        gate = self.start_gate()
        self.shell(self.apply(*map(workload, KINDS)))
        self.write_chart()
        self.assertEqual(gate.request("/gate/shop", CANARY)[0], 200)
        self.freeze()
        self.assertEqual(gate.request("/gate/shop", CANARY), (409, f"{MESSAGE}\n"))
        self.wait_until_frozen()
        changed = [workload(kind, "web:2") for kind in KINDS]
        for command, count in [
            (self.apply(*changed), len(KINDS)),
            (self.apply(*changed, options="--server-side --force-conflicts"), len(KINDS)),
            ("kubectl delete --namespace shop --filename applied.yaml", len(KINDS)),
            ("kubectl --namespace shop set image deployment/web web=web:4", 1),
            (
                "helm upgrade --install web ./chart -n shop --take-ownership --server-side=false "
                "--set oarlockToken=1,image=web:5",
                1,
            ),
        ]:
            self.assertGreaterEqual(self.shell.fails(command).count(MESSAGE), count, command)
        self.assertIn(MESSAGE, self.rejection(token=""))
        self.assertEqual(self.rejection(namespace="blog"), "")
        eventually("the metric is set", lambda: gate.metric("frozen") == 1)
        subprocess.run(["promtool", "check", "metrics"], input=gate.request("/metrics")[1], text=True, check=True)
        self.assertEqual(gate.request("/gate/blog", CANARY)[0], 404)

        self.thaw_all()
        self.wait_until_open()
        self.shell(self.apply(*changed))
        self.assertEqual(gate.request("/gate/shop", CANARY)[0], 200)

    def test_freeze_allows_scaling_recovery_and_unchanged_apply(self) -> None:
        self.start_gate()
        unchanged = self.apply(*map(workload, KINDS))
        self.shell(unchanged)
        self.freeze()
        self.wait_until_frozen()
        self.shell(f"{unchanged}; {unchanged} --server-side")
        self.shell("""kubectl --namespace shop patch deployment/web --patch '{"spec": {"replicas": 2}}'
            kubectl --namespace shop scale deployment/web --replicas 3
            kubectl --namespace shop create job now --from cronjob/web""")
        pods = "/api/v1/namespaces/shop/pods?labelSelector=app=deployment"

        def uids() -> set[str]:
            return {it["metadata"]["uid"] for it in api("GET", pods)["items"]}

        eventually("the Deployment has scaled", lambda: len(uids()) == 3)
        before = uids()
        api("DELETE", pods)
        eventually("the pods are replaced", lambda: len(uids() - before) == 3)

    def test_freeze_rejects_continuing_a_held_back_rollout(self) -> None:
        self.start_gate()
        self.shell(self.apply(workload("Deployment"), workload("StatefulSet")))
        rollout = "kubectl --namespace shop rollout"

        def partition(number: int) -> str:
            spec = {"updateStrategy": {"rollingUpdate": {"partition": number}}}
            return f"kubectl --namespace shop patch statefulset/web --patch '{json.dumps({'spec': spec})}'"

        self.freeze()
        self.wait_until_frozen()
        self.shell(f"{rollout} pause deployment/web; {partition(2)}")
        for command in [f"{rollout} resume deployment/web", partition(1)]:
            self.assertIn(MESSAGE, self.shell.fails(command))

    def test_running_deployment_and_override_continue(self) -> None:
        gate = self.start_gate()
        lease = self.acquire("prod/shop")
        token = str(lease["token"])
        self.freeze()
        self.wait_until_frozen()
        self.shell(self.apply(workload(token=token), workload("CronJob", token=token)))
        self.shell("kubectl --namespace shop delete cronjob/web")
        canary = CANARY | {"metadata": {"oarlock/token": token}}
        self.assertEqual(gate.request("/gate/shop", canary)[0], 200)
        self.assertEqual(gate.request("/gate/shop", CANARY)[0], 409)
        self.oarlock("release", lease["lease_id"])
        self.assertEqual(gate.request("/gate/shop", canary)[0], 409)
        eventually("the released token is rejected", lambda: self.rejection(token))

        self.write("web.yaml", workload(image="web:2"))
        self.shell(block(FREEZES, "Deploy during a freeze"))
        self.assertEqual(self.image(), "web:2")
        emergency = "--as anna --as-group oarlock:override --as-group system:masters"
        self.shell(f"kubectl {emergency} --namespace shop set image deployment/web web=web:3")

    def test_every_holder_of_a_shared_lock_continues(self) -> None:
        self.start_gate("shop=prod/shared")
        tokens = [str(self.acquire("prod/shared", "--shared")["token"]) for _ in range(12)]
        self.freeze()
        self.wait_until_frozen()
        self.assertEqual([it for it in tokens if self.rejection(it)], [])

    def test_kept_lock_does_not_bypass_a_freeze(self) -> None:
        gate = self.start_gate("shop=prod/kept")
        running_token = str(self.acquire("prod/kept", "--shared")["token"])
        self.shell.fails("oarlock run prod/kept --shared --on-failure keep -- false")
        lock = json.loads(self.oarlock("inspect", "prod/kept", "--output", "json"))
        self.assertEqual(lock["holder_count"], 2)
        kept_token = str(lock["last_token"])
        self.freeze()
        self.wait_until_frozen()

        annotations = api("GET", "/api/v1/namespaces/shop")["metadata"]["annotations"]
        self.assertEqual(annotations["oarlock/pass"], running_token)
        self.assertIn(MESSAGE, self.rejection(kept_token))
        canary = CANARY | {"metadata": {"oarlock/token": kept_token}}
        self.assertEqual(gate.request("/gate/shop", canary)[0], 409)

    def test_exception_and_other_locks_of_a_namespace_apply(self) -> None:
        self.start_gate("shop=prod/shop/web", "shop=prod/shop/api", "blog=prod/blog")
        self.freeze("/", "--except", "prod/shop/")
        eventually("blog is frozen", lambda: "/ is frozen" in self.rejection(namespace="blog"))
        self.assertEqual(self.rejection(), "")
        self.freeze("prod/shop/api")
        self.wait_until_frozen("prod/shop/api is frozen")
        token = str(self.acquire("prod/shop/web")["token"])
        eventually("the holder of the other lock passes", lambda: not self.rejection(token))

    def test_scheduled_freeze_starts_and_ends(self) -> None:
        self.start_gate()
        self.oarlock("freeze", "prod/", "--from", moment(3), "--until", moment(3600), "--reason", "planned")
        self.wait_until_frozen("planned")
        self.thaw_all()
        self.wait_until_open()
        self.freeze()
        self.wait_until_frozen(MESSAGE)
        self.oarlock("freeze", "prod/", "--edit", "--for", "1s")
        self.wait_until_open()

    def test_any_reason_is_one_line_in_the_rejection(self) -> None:
        self.start_gate()
        self.freeze(reason='say "no"\r\nit\'s {{ .x }} \\ $(id) %s')
        self.wait_until_frozen('prod/ is frozen by anna: say "no" it\'s {{ .x }} \\ $(id) %s (')
        self.oarlock("freeze", "prod/", "--edit", "--reason", "x" * 1000)
        self.wait_until_frozen("x" * 1000)
        for _ in range(4):
            self.freeze("prod/shop", reason="\x01" * 1000)
        self.wait_until_frozen("; and 3 more")

    def test_argo_rollouts_request_lists_the_freezes(self) -> None:
        template = yaml.safe_load(Path("docs/recipes/kubernetes/argo-rollouts.yaml").read_text())
        web = template["spec"]["metrics"][0]["provider"]["web"]
        url = web["url"].replace("https://oarlock.locks.svc:7400", f"http://{self.oarlock.node(1).endpoint}")
        token = self.oarlock.gate_file.read_text().strip()
        headers = {it["key"]: it["value"].replace("{{args.access-token}}", token) for it in web["headers"]}
        request = urllib.request.Request(url.replace("{{args.lock}}", "prod/shop"), headers=headers)

        def result() -> list:
            with DIRECT.open(request) as response:
                return json.load(response)[web["jsonPath"].strip("{$.}")]

        self.freeze("prod/", "--except", "prod/shop")
        self.assertEqual(result(), [])
        self.freeze()
        self.assertEqual(len(result()), 1)


class Faults(GateTest):
    def test_missing_permissions_are_named_at_startup(self) -> None:
        gate = Gate("shop=prod/shop", "default=stage/web")
        self.assertEqual(gate.process.wait(), 2)
        lines = gate.log.read_text().splitlines()[1:]
        for line, expected in zip(
            lines, ["inspect:stage/web", "get the namespace default", "patch the namespace default"], strict=True
        ):
            self.assertIn(expected, line)

    def test_killed_gate_leaves_freeze_until_it_is_removed_by_hand(self) -> None:
        gate = self.start_gate()
        self.freeze()
        self.wait_until_frozen()
        gate.kill()
        self.thaw_all()
        self.assertIn(MESSAGE, self.rejection())
        self.shell(block(FREEZES, "If the gate or oarlock is down"))
        self.wait_until_open()
        self.assertIn("shop is not frozen", self.shell("OARLOCK_TOKEN=1 wait-for-gate shop"))
        self.freeze()
        self.start_gate()
        self.wait_until_frozen()
        self.shell(block(FREEZES, "If the gate or oarlock is down"))
        eventually(
            "the gate restores the annotation",
            lambda: "oarlock/frozen" in api("GET", "/api/v1/namespaces/shop")["metadata"]["annotations"],
        )

    def test_slower_of_two_gates_cannot_undo_a_freeze(self) -> None:
        proxy = DelayingProxy()
        self.addCleanup(proxy.server_close)
        self.addCleanup(proxy.shutdown)
        slow = Gate("shop=prod/shop", api_url=f"http://127.0.0.1:{proxy.server_port}")
        self.addCleanup(slow.kill)
        slow.wait_until_ready()
        proxy.is_open.clear()
        self.oarlock("run", "prod/shop", "--", "true")
        eventually("a patch without a freeze is delayed", proxy.is_delaying.is_set)
        fast = self.start_gate()
        self.freeze()
        self.wait_until_frozen()
        fast.kill()
        proxy.is_open.set()
        self.assertEqual(proxy.delayed_statuses.get(timeout=600), 409)
        self.assertIn(MESSAGE, self.rejection())
        self.thaw_all()
        self.wait_until_open()

    def test_lost_quorum_keeps_last_state(self) -> None:
        gate = self.start_gate()
        self.freeze()
        self.wait_until_frozen()
        self.oarlock.node(1).kill()
        self.oarlock.node(2).kill()
        late = Gate("shop=prod/shop")
        self.addCleanup(late.kill)
        for it in [gate, late]:
            it.wait_for_log("cannot read the freezes")
        self.assertGreater(gate.metric("oarlock_errors_total"), 0)
        self.assertEqual(late.metric("last_sync_timestamp_seconds"), 0)
        self.assertEqual(late.request("/readyz")[0], 503)
        self.assertEqual(late.request("/gate/shop", CANARY)[0], 503)
        self.assertIn(MESSAGE, self.rejection())
        self.assertEqual(self.rejection(namespace="blog"), "")
        gate.kill()
        self.thaw_all()
        self.wait_until_open()

    def test_gate_recovers_from_lost_kubernetes_permission(self) -> None:
        gate = self.start_gate()
        gate.use_account("default")
        self.freeze()
        gate.wait_for_log("Kubernetes responded with 403")
        self.assertGreater(gate.metric("kubernetes_errors_total"), 0)
        gate.use_account("oarlock-gate")
        self.wait_until_frozen()

    def test_frozen_namespace_can_be_deleted_and_is_frozen_again(self) -> None:
        gate = self.start_gate("shop=prod/shop", "blog=prod/blog")
        api("POST", "/apis/apps/v1/namespaces/blog/deployments", workload())
        self.freeze()
        eventually("blog is frozen", lambda: MESSAGE in self.rejection(namespace="blog"))
        plane.delete_namespace("blog")
        gate.kill()
        self.start_gate("shop=prod/shop", "blog=prod/blog").wait_for_log("404")
        api("POST", "/api/v1/namespaces", {"metadata": {"name": "blog"}})
        eventually("blog is frozen again", lambda: MESSAGE in self.rejection(namespace="blog"))


class Alerts(unittest.TestCase):
    def test_alerts_fire_only_if_no_replica_works(self) -> None:
        rules = yaml.safe_load(Path("cluster/kubernetes/gate/monitoring/rules.yaml").read_text())
        (LAB / "gate-rules.json").write_text(json.dumps(rules["spec"]))

        def replica(cluster: str, number: int, state: str) -> list[dict]:
            labels = f'job="oarlock-gate",cluster="{cluster}",instance="{number}"'
            synced = f'oarlock_gate_last_sync_timestamp_seconds{{{labels},gated_namespace="shop"}}'
            protected = f'oarlock_gate_protected{{{labels},gated_namespace="shop"}}'
            up, times, checks = {
                "works": ("1x10", "0+60x10", "1x10"),
                "stale": ("1x10", "0+60x3 180x6", "1x10"),
                "never synced": ("1x10", "0x10", "1x10"),
                "unprotected": ("1x10", "0+60x10", "1x5 0x4"),
                "cannot check": ("1x10", "0+60x10", "_x10"),
                "down": ("0x10", "_x10", "_x10"),
                "deleted": ("1 stale", "0 stale", "1 stale"),
            }[state]
            return [
                {"series": f"up{{{labels}}}", "values": up},
                {"series": synced, "values": times},
                {"series": protected, "values": checks},
            ]

        tests = []
        for states, alert in [
            (["works", "stale"], None),
            (["works", "down"], None),
            (["works", "cannot check"], None),
            (["stale", "down"], "OarlockGateStale"),
            (["never synced", "never synced"], "OarlockGateStale"),
            (["unprotected", "cannot check"], "OarlockGateUnprotected"),
            (["cannot check", "down"], "OarlockGateProtectionUnknown"),
            (["down", "down"], "OarlockGateDown"),
            (["deleted", "deleted"], "OarlockGateDown"),
        ]:
            series = replica("us", 0, "works") + replica("eu", 0, states[0]) + replica("eu", 1, states[1])
            firing = [{"labels": f'{{alertname="{alert}",cluster="eu"}}', "value": 1}] if alert else []
            query = 'count by (alertname, cluster) (ALERTS{alertstate="firing"})'
            check = {"expr": query, "eval_time": "10m", "exp_samples": firing}
            tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [check]})
        (LAB / "gate-tests.json").write_text(json.dumps({"rule_files": ["gate-rules.json"], "tests": tests}))
        subprocess.run(["promtool", "test", "rules", "gate-tests.json"], cwd=LAB, check=True, stdout=subprocess.DEVNULL)
        runbooks = Path("docs/operations/runbooks.md").read_text()
        for rule in rules["spec"]["groups"][0]["rules"]:
            self.assertIn(f"\n## {rule['alert']}\n", runbooks)
