"""The deployment commands of the Kubernetes guides, with kubectl, Helm and a real API server.

The work is the time before the write, as when the tool is slow to start. All trials share one API
server, and each has a namespace in place of `shop`.
"""

from __future__ import annotations

import dataclasses
import json
import re
import secrets
import shutil
from pathlib import Path

from harness.host import Host
from harness.journal import DONE
from harness.lab import BINARY, RUN_CLEANUP, Lab, build_once, run, serve
from harness.row import Check, Command, Quote, Rival, Row, Violation, WithoutTrials
from harness.sources import ROOT, block, read, replace, shorten_ttl
from testbed import eventually_async, reserve_port

FENCING = "docs/guides/kubernetes-fencing.md"
FREEZES = "docs/guides/kubernetes-freezes.md"

WORKLOAD = """\
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
ANNOTATIONS
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: IMAGE}]}
"""


async def start_api_server(directory: Path) -> None:
    """Starts the API server with both policies, and writes `kubeconfig`."""
    etcd_port, peer_port, port = (reserve_port(RUN_CLEANUP) for _ in range(3))
    token = secrets.token_urlsafe()
    etcd_url = f"http://127.0.0.1:{etcd_port}"
    etcd = f"""etcd --unsafe-no-fsync --listen-client-urls {etcd_url} --advertise-client-urls {etcd_url}
        --listen-peer-urls http://127.0.0.1:{peer_port}"""
    await serve(RUN_CLEANUP, directory, etcd.split(), etcd_port, cwd=directory)

    (directory / "token").write_text(token)
    (directory / "tokens").write_text(f"{token},lab,lab,system:masters\n")
    await run("openssl", "genrsa", "-out", directory / "accounts.key", "2048")
    api_server = f"""kube-apiserver --etcd-servers {etcd_url} --cert-dir certificates --token-auth-file tokens
        --bind-address 127.0.0.1 --secure-port {port} --advertise-address 127.0.0.1 --endpoint-reconciler-type none
        --service-account-issuer lab --service-account-key-file accounts.key
        --service-account-signing-key-file accounts.key --service-cluster-ip-range 10.78.0.0/24"""
    await serve(RUN_CLEANUP, directory, api_server.split(), port, cwd=directory)

    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "certificates/apiserver.crt"}
    config = {
        "clusters": [{"name": "lab", "cluster": server}],
        "users": [{"name": "lab", "user": {"token": token}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    }
    (directory / "kubeconfig").write_text(json.dumps(config))
    (directory / "kubeconfig").chmod(0o600)
    (directory / "url").write_text(server["server"])
    await eventually_async("the API server is ready", lambda: kubectl(directory, "get", "--raw", "/readyz"))
    await kubectl(directory, "apply", "--kustomize", ROOT / "cluster/kubernetes/fencing")
    await kubectl(directory, "apply", "--filename", ROOT / "cluster/kubernetes/gate/policy.yaml")


async def kubectl(directory: Path, *arguments: str | Path) -> str:
    return await run("kubectl", f"--kubeconfig={directory}/kubeconfig", f"--cache-dir={directory}/cache", *arguments)


async def create_namespace(lab: Lab) -> None:
    directory = await build_once("kubernetes", start_api_server)
    namespace = f"shop-{secrets.token_hex(4)}"
    await kubectl(directory, "create", "namespace", namespace)
    await kubectl(directory, "label", "namespace", namespace, "oarlock/fencing=true")
    lab.values |= {"kubernetes": directory, "namespace": namespace}


async def freeze_namespace(lab: Lab) -> None:
    """Starts a gate, and freezes the namespace."""
    await create_namespace(lab)
    directory, namespace, port = lab.values["kubernetes"], lab.values["namespace"], lab.reserve_port()
    await kubectl(directory, "label", "namespace", namespace, "oarlock/gated=true")
    gate = f"""gate --listen 127.0.0.1:{port} --namespace {namespace}=prod/shop
        --kube-url {(directory / "url").read_text()} --kube-ca {directory}/certificates/apiserver.crt
        --kube-token-file {directory}/token"""
    await lab.serve(BINARY, *gate.split(), port=port, env=lab.cluster.admin_variables())

    await lab.oarlock("freeze", "prod/", "--for", "1h", "--reason", "trial")
    frozen = "jsonpath={.metadata.annotations.oarlock/frozen}"
    await eventually_async(
        "the namespace is frozen", lambda: kubectl(directory, "get", "namespace", namespace, "--output", frozen)
    )


async def install_first_release(lab: Lab) -> None:
    """Installs the revision to which the example rolls back."""
    await create_namespace(lab)
    installer = Host(lab, "installer", 0)
    prepare(installer)
    variables = installer.variables | {"TRIAL_JOURNAL": str(installer.directory / "no-journal")}
    script = replace(
        block(f"{FENCING}#Helm", "oarlock run prod/"), "--namespace shop", f"--namespace {lab.values['namespace']}"
    )
    await run("bash", "-c", script, cwd=installer.directory, env=variables)


def prepare(host: Host) -> None:
    """Writes a manifest, an overlay and a chart, and lets both tools work before they write."""
    workload = WORKLOAD.replace("IMAGE", f"web:{host.name}")
    host.write("web.yaml", workload.replace("ANNOTATIONS", ""))
    host.write("overlay/web.yaml", workload.replace("ANNOTATIONS", ""))
    host.write("overlay/kustomization.yaml", "resources: [web.yaml]\n")
    host.write("chart/Chart.yaml", "{apiVersion: v2, name: web, version: 1.0.0}\n")
    annotations = block(f"{FENCING}#Helm", "annotations:").removeprefix("metadata:\n")
    host.write("chart/templates/web.yaml", workload.replace("ANNOTATIONS", annotations))

    for tool, verb in (("kubectl", "apply"), ("helm", "upgrade")):
        host.write(tool, f'#!/bin/sh\n[ "$1" != {verb} ] || work </dev/null || exit\nexec {shutil.which(tool)} "$@"\n')
    host.write("wait-for-gate", read("docs/recipes/kubernetes/wait-for-gate"))
    directory = host.lab.values["kubernetes"]
    host.variables |= {"KUBECONFIG": f"{directory}/kubeconfig", "KUBECACHEDIR": f"{directory}/cache"}


def deployment(section: str) -> Command:
    async def command(host: Host) -> list[str]:
        prepare(host)
        namespace = host.lab.values["namespace"]
        script = replace(block(section, "oarlock run prod/"), "--namespace shop", f"--namespace {namespace}")
        script = script.replace("wait-for-gate shop", f"wait-for-gate {namespace}")
        host.lab.values[host.name] = (host, script)
        return ["bash", "-c", shorten_ttl(script)]

    return command


async def repeat_paused_holder(lab: Lab) -> None:
    """Deploys with the first holder's old token, as if `oarlock run` had not stopped that holder in time."""
    first_step = lab.journal.entries()[0]
    host, script = lab.values[first_step.copy]
    # With `wait-for-gate`, the command would not get as far as the write.
    script = re.sub(r"oarlock run .*? -- |wait-for-gate .*", "", script)
    variables = host.variables | {"OARLOCK_TOKEN": str(first_step.token), "TRIAL_JOURNAL": "no-journal"}
    try:
        await run("bash", "-c", script, cwd=host.directory, env=variables)
    except OSError as error:
        if not re.search("stale fencing token|is frozen", str(error)):
            raise
    else:
        raise Violation(Check.STALE_WRITE, "the command of the former holder succeeded with its old token")


async def check_latest_release(lab: Lab) -> None:
    """The workload must be that of the last copy that has completed its work."""
    if lab.trial_name == "pause":
        await repeat_paused_holder(lab)
    completed = [entry for entry in lab.journal.entries() if entry.event == DONE]
    if not completed:
        return
    fields = "jsonpath={.metadata.annotations.oarlock/token} {.spec.template.spec.containers[0].image}"
    arguments = ["get", "deployment/web", "--namespace", lab.values["namespace"], "--output", fields]
    actual = await kubectl(lab.values["kubernetes"], *arguments)
    expected = f"{completed[-1].token} web:{completed[-1].copy}"
    if actual != expected:
        raise Violation(Check.STALE_WRITE, f"the token and the image are {actual}, expected {expected}")


KUBECTL = Row(
    name="kubectl",
    sources=(f"{FENCING}#kubectl",),
    command=deployment(f"{FENCING}#kubectl"),
    set_up=create_namespace,
    check_resource=check_latest_release,
    needs=("etcd", "kube-apiserver", "kubectl", "helm", "openssl"),
    lock="prod/shop",
    ttl_s=30,
    pause_warning=Quote(FENCING, "A deployment job that was paused can lose its lock, wake up"),
    rival=Rival.EXITS,
)


def variant(name: str, section: str) -> Row:
    return dataclasses.replace(KUBECTL, name=name, sources=(section,), command=deployment(section))


ROWS = [
    KUBECTL,
    variant("kubectl-kustomize", f"{FENCING}#kustomize"),
    variant("helm", f"{FENCING}#Helm"),
    dataclasses.replace(
        variant("helm-rollback", f"{FENCING}#Roll back"), set_up=install_first_release, sigterm_to_group=True
    ),
    dataclasses.replace(
        variant("kubectl-during-freeze", f"{FREEZES}#Deploy during a freeze"),
        sources=(f"{FREEZES}#Deploy during a freeze", "docs/recipes/kubernetes/wait-for-gate"),
        set_up=freeze_namespace,
        rights=("acquire", "inspect", "force"),
    ),
]

WITHOUT_TRIALS = [
    WithoutTrials(
        "docs/recipes/kubernetes/argo-rollouts.yaml", "acquires no lock; tests/deploy/kubernetes sends its request"
    ),
    WithoutTrials(
        f"{FENCING}#Recover from a killed Helm upgrade",
        "sends one request, which is safe to repeat; tests/deploy/kubernetes runs it after a real killed upgrade",
    ),
]
