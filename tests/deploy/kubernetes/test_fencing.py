"""Tests the fencing policy, and runs the commands of docs/guides/kubernetes-fencing.md."""

from plane import api
from shell import block
from shop import FENCING, ShopTest, workload
from testbed import eventually

STALE = "stale fencing token"


class Fencing(ShopTest):
    def setUp(self) -> None:
        super().setUp()
        self.shell(block(FENCING, "Install"))
        eventually("the policy is in force", lambda: self.rejection("x"))

    def test_stale_or_missing_token_is_rejected(self) -> None:
        # A restore raises tokens above 2^40. As text, the stale token would sort after this one.
        self.shell(self.apply(workload(token=str(2**40))))
        for options in ["", "--server-side --force-conflicts"]:
            output = self.shell.fails(self.apply(workload(image="web:0", token="9"), options=options))
            self.assertIn(f"{STALE}: oarlock/token is 9, but the object was written with {2**40}", output)
        self.assertIn("removes oarlock/token", self.shell.fails(self.apply(workload(image="web:0"))))
        self.assertEqual(self.image(), "web:1")
        self.shell(self.apply(workload(image="web:2", token=str(2**40))))
        self.shell("kubectl --namespace shop scale deployment/web --replicas 2")

    def test_malformed_token_is_rejected_by_name(self) -> None:
        for token in ["", "abc", "-1", "0", "07", "4.2e+06", " 7", "7\n", "9" * 30, "x" * 9000]:
            self.assertIn("the annotation oarlock/token is ", self.rejection(token), repr(token))
        self.assertIn('is "$OARLOCK_TOKEN", which', self.rejection("$OARLOCK_TOKEN"))
        self.assertEqual(self.rejection(str(2**53 - 1)), "")
        self.assertEqual(self.rejection("abc", namespace="blog"), "")

    def test_malformed_token_from_before_the_policy_can_be_replaced(self) -> None:
        self.shell("kubectl label namespace shop oarlock/fencing-")
        eventually("the policy is off", lambda: not self.rejection("x"))
        self.shell(self.apply(workload(token="old")))
        self.shell("kubectl label namespace shop oarlock/fencing=true")
        eventually("the policy is in force", lambda: self.rejection("x"))
        self.shell("kubectl --namespace shop set image deployment/web web=web:2")
        self.shell(self.apply(workload(token="1")))

    def test_kubectl_and_kustomize_recipes_roll_back_under_the_lock(self) -> None:
        settings = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "settings"}}
        self.write("web.yaml", workload(), settings)
        self.shell(block(FENCING, "kubectl"))
        first = self.token()
        self.wait_for_rollout()
        self.write("overlay/web.yaml", workload(image="web:2"), settings)
        self.write("overlay/kustomization.yaml", {"resources": ["web.yaml"]})
        self.shell(block(FENCING, "kustomize"))
        self.wait_for_rollout()
        self.assertNotIn("annotations", self.web()["spec"]["template"]["metadata"])
        annotate = f"kubectl --namespace shop annotate --overwrite secret/settings oarlock/token={first}"
        self.assertIn(STALE, self.shell.fails(annotate))
        self.assertIn(STALE, self.shell.fails("kubectl --namespace shop rollout undo deployment/web"))
        self.assertEqual(self.image(), "web:2")

        self.shell(block(FENCING, "kubectl"))
        self.assertEqual(self.image(), "web:1")
        self.wait_for_rollout()
        latest = self.token()
        eventually(
            "the role `edit` has its rules",
            lambda: api("GET", "/apis/rbac.authorization.k8s.io/v1/clusterroles/edit").get("rules"),
        )
        self.shell(block(FENCING, "In an emergency"))
        self.assertEqual(self.image(), "web:2")
        self.assertLess(self.token(), latest)

        # The controller copies a lowered token to the ReplicaSet, which must not stall it.
        self.wait_for_rollout()
        self.shell(
            f"kubectl --as anna --as-group oarlock:override -n shop "
            f"annotate --overwrite deployment/web oarlock/token={first}"
        )
        self.wait_for_rollout()

    def test_helm_recipe_rolls_back_under_the_lock(self) -> None:
        self.write_chart()
        deploy = block(FENCING, "Helm")
        self.shell(deploy)
        first = self.token()
        self.shell(deploy.replace("./chart", "./chart --set image=web:2"))
        # The recipe's `kubectl annotate` shares the annotation, so Helm 4 would stop at a conflict
        # before it reaches the policy.
        upgrade = f"helm upgrade web ./chart --namespace shop --force-conflicts --set-string oarlockToken={first}"
        self.assertIn(STALE, self.shell.fails(upgrade))
        self.assertIn(STALE, self.shell.fails("helm rollback web 1 --namespace shop"))
        self.assertEqual(self.image(), "web:2")
        self.shell(block(FENCING, "Roll back"))
        self.assertEqual(self.image(), "web:1")
