"""Sends the requests with which Flux and Argo CD sync a set of objects.

Neither tool can be installed for the tests. The order of the requests, their field managers and the
reactions to errors follow their source code. Each function names the place.
"""

import copy
import json
import subprocess

from plane import Rejected, api
from shop import path_of

FLUX_ACCOUNT = "system:serviceaccount:flux-system:kustomize-controller"
FLUX_MANAGER = "kustomize-controller"
ARGO_ACCOUNT = "system:serviceaccount:argocd:argocd-application-controller"
ARGO_OPERATOR_ACCOUNT = "system:serviceaccount:openshift-gitops:openshift-gitops-argocd-application-controller"
ARGO_MANAGER = "argocd-controller"
LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


class SyncFailed(Exception):
    """A sync has ended with this message."""


def request_as(
    account: str, method: str, path: str, body: dict | list | None = None, content_type: str = "application/json"
) -> dict:
    headers = {"Impersonate-User": account, "Impersonate-Group": "system:masters", "Content-Type": content_type}
    return api(method, path, body, headers)


class Flux:
    """A Kustomization with `prune: true`. See `ApplyAll` in fluxcd/pkg, and kustomize-controller.

    This is Flux 2.9. Earlier versions drop an object from the inventory even if its deletion fails.
    """

    def __init__(self, force: bool = False, account: str = FLUX_ACCOUNT) -> None:
        self.force = force
        self.account = account
        self.inventory: set[str] = set()

    def sync(self, objects: list[dict]) -> None:
        """Checks all objects in dry runs, then applies them, and prunes last."""
        objects = copy.deepcopy(objects)
        try:
            for thing in objects:
                labels = thing["metadata"].setdefault("labels", {})
                labels["kustomize.toolkit.fluxcd.io/name"] = "shop"
                self.check(thing)
                self.take_over_from_kubectl(thing)
            for thing in objects:
                self.apply(thing)
            paths = set(map(path_of, objects))
            self.inventory |= paths
            for path in sorted(self.inventory - paths):
                self.delete(path)
                self.inventory.remove(path)
        except Rejected as error:
            raise SyncFailed(error.body) from error

    def check(self, thing: dict) -> None:
        try:
            self.apply(thing, "&dryRun=All")
        except Rejected as error:
            exists = bool(api("GET", path_of(thing)))
            if not (self.force and exists and is_immutable_error(error)):
                raise
            self.delete(path_of(thing))
            self.apply(thing, "&dryRun=All")

    def take_over_from_kubectl(self, thing: dict) -> None:
        """Claims the fields that `kubectl` has written, so that the apply removes them."""
        stored = api("GET", path_of(thing))
        entries = stored.get("metadata", {}).get("managedFields", [])
        claimed = [entry for entry in entries if entry["manager"].startswith(("kubectl", FLUX_MANAGER))]
        if all(entry["manager"] == FLUX_MANAGER for entry in claimed):
            return

        merged = claimed[0] | {"manager": FLUX_MANAGER, "operation": "Apply"}
        for entry in claimed:
            merged["fieldsV1"] = union(merged["fieldsV1"], entry["fieldsV1"])
        kept = [entry for entry in entries if entry not in claimed]
        patch: list[dict] = [{"op": "replace", "path": "/metadata/managedFields", "value": [*kept, merged]}]
        if LAST_APPLIED in stored["metadata"].get("annotations", {}):
            pointer = "/metadata/annotations/" + LAST_APPLIED.replace("/", "~1")
            patch.append({"op": "remove", "path": pointer})
        path = f"{path_of(thing)}?fieldManager={FLUX_MANAGER}"
        request_as(self.account, "PATCH", path, patch, "application/json-patch+json")

    def apply(self, thing: dict, options: str = "") -> None:
        path = f"{path_of(thing)}?fieldManager={FLUX_MANAGER}&force=true{options}"
        request_as(self.account, "PATCH", path, thing, "application/apply-patch+yaml")

    def delete(self, path: str) -> None:
        request_as(self.account, "DELETE", path, {"propagationPolicy": "Background"})


def is_immutable_error(error: Rejected) -> bool:
    """See `IsImmutableError` in fluxcd/pkg."""
    phrases = ["is immutable", "immutable field"]
    return error.code in (409, 422) or any(phrase in error.body for phrase in phrases)


def union(first: dict, second: dict) -> dict:
    keys = first.keys() | second.keys()
    return {key: union(first.get(key, {}), second.get(key, {})) for key in keys}


class ArgoCD:
    """An Application with pruning. See `runTasks` in argoproj/gitops-engine.

    Its dry run sends nothing to the API server, and it applies objects with the code of `kubectl`.
    """

    def __init__(self, *sync_options: str, account: str = ARGO_ACCOUNT) -> None:
        self.account = account
        self.sync_options = sync_options
        self.inventory: set[str] = set()

    def sync(self, objects: list[dict]) -> None:
        """Prunes first. After a failed apply, it still applies the other objects."""
        paths = set(map(path_of, objects))
        errors = []
        for path in sorted(self.inventory - paths):
            try:
                request_as(self.account, "DELETE", path, {"propagationPolicy": "Foreground"})
                self.inventory.remove(path)
            except Rejected as error:
                errors.append(error.body)
        if errors:
            raise SyncFailed("\n".join(errors))

        for thing in copy.deepcopy(objects):
            annotations = thing["metadata"].setdefault("annotations", {})
            annotations["argocd.argoproj.io/tracking-id"] = f"shop:{path_of(thing)}"
            done = self.write(thing)
            if done.returncode == 0:
                self.inventory.add(path_of(thing))
            else:
                errors.append(done.stderr)
        if errors:
            raise SyncFailed("\n".join(errors))

    def write(self, thing: dict) -> subprocess.CompletedProcess[str]:
        force = ["--force"] if "Force" in self.sync_options else []
        if "Replace" in self.sync_options and api("GET", path_of(thing)):
            arguments = ["replace", "--field-manager=", *force]
        elif "Replace" in self.sync_options:
            arguments = ["create", "--field-manager="]
        elif "ServerSideApply" in self.sync_options:
            arguments = ["apply", "--server-side", "--force-conflicts", f"--field-manager={ARGO_MANAGER}"]
        else:
            arguments = ["apply", f"--field-manager={ARGO_MANAGER}", *force]
        # Argo CD uses a token, which has a UID. Without one, the policy would detect the impersonation.
        account = [f"--as={self.account}", "--as-uid=1", "--as-group=system:masters"]
        return subprocess.run(
            ["kubectl", *arguments, *account, "--validate=false", "--namespace=shop", "--filename=-"],
            input=json.dumps(thing),
            capture_output=True,
            text=True,
            check=False,
        )
