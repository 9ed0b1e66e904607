"""Runs a real Kubernetes control plane on loopback, with three hosts in three zones."""

import functools
import json
import os
import secrets
import shutil
import ssl
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from testbed import eventually

LAB = Path(os.environ["LAB"])
SERVER = "https://127.0.0.1:6443"
TOKEN = secrets.token_hex()
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname = False
UNVERIFIED.verify_mode = ssl.CERT_NONE
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=UNVERIFIED))
CONTROLLERS = (
    "statefulset,deployment,replicaset,disruption,job,garbagecollector,namespace,serviceaccount,"
    "clusterrole-aggregation,persistentvolume-binder,pvc-protection"
)
# The API server's certificate, followed by its CA.
CERTIFICATE = LAB / "certificates/apiserver.crt"
# Kinds of other projects, by API group. The API server accepts any fields in them.
FOREIGN_KINDS = {
    "monitoring.coreos.com": ["PodMonitor", "PrometheusRule"],
    "cert-manager.io": ["Certificate", "Issuer"],
    "argoproj.io": ["Rollout"],
}


def run(command: str) -> None:
    subprocess.run(command, shell=True, check=True)


class Rejected(OSError):
    """The API server has responded with an error."""

    def __init__(self, request: str, error: urllib.error.HTTPError) -> None:
        self.code = error.code
        self.body = error.read().decode()
        super().__init__(f"{request}: {self.body}")


def api(
    method: str, path: str, body: dict | list | None = None, headers: dict[str, str] | None = None
) -> dict[str, Any]:
    """Calls the Kubernetes API. Returns an empty response if the object does not exist."""
    kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind} | (headers or {})
    data = json.dumps(body).encode() if body else None
    try:
        with DIRECT.open(urllib.request.Request(SERVER + path, data, headers, method=method)) as it:
            return json.load(it)
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return {}
        raise Rejected(f"{method} {path}", error) from error


def responds(url: str, timeout: float = 5) -> bool:
    try:
        with DIRECT.open(url, timeout=timeout):
            return True
    except OSError:
        return False


def spawn(name: str, arguments: str) -> subprocess.Popen:
    with (LAB / f"{name}.log").open("w") as log:
        return subprocess.Popen([name, *arguments.split()], stdout=log, stderr=log, cwd=LAB)


def configure_kubectl() -> None:
    cluster = {"server": SERVER, "insecure-skip-tls-verify": True}
    config = {
        "clusters": [{"name": "lab", "cluster": cluster}],
        "users": [{"name": "lab", "user": {"token": TOKEN}}],
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        "current-context": "lab",
    }
    (LAB / "kubeconfig").write_text(json.dumps(config))
    (LAB / "kubeconfig").chmod(0o600)
    (LAB / "bin").mkdir()
    (LAB / "bin/kubectl").symlink_to(Path(__file__).resolve().with_name("kubectl"))
    (LAB / "bin/oarlock").symlink_to(os.environ["OARLOCK_BIN"])
    os.environ.update(
        REAL_KUBECTL=str(shutil.which("kubectl")),
        KUBECONFIG=str(LAB / "kubeconfig"),
        KUBECACHEDIR=str(LAB / "cache"),
        HELM_CACHE_HOME=str(LAB / "helm"),
        HELM_CONFIG_HOME=str(LAB / "helm"),
        PATH=f"{LAB}/bin:{os.environ['PATH']}",
    )


def issue_certificate() -> None:
    """Creates the API server's certificate. One that it generated would have no IPv6 address."""
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    names = "DNS:localhost,IP:127.0.0.1,IP:10.77.0.1,IP:fd77::1"
    run(f"""set -e; mkdir {CERTIFICATE.parent}; cd {CERTIFICATE.parent}; exec 2>log
        {request} -subj /CN=ca -keyout ca.key -out ca.crt
        {request} -subj /CN=apiserver -keyout apiserver.key -out apiserver.crt -CA ca.crt -CAkey ca.key \
            -addext subjectAltName={names} -addext basicConstraints=CA:FALSE
        cat ca.crt >> apiserver.crt""")


@functools.cache
def start() -> list[subprocess.Popen]:
    """Starts the control plane once. Its processes are killed when the PID namespace ends."""
    configure_kubectl()
    issue_certificate()
    (LAB / "tokens").write_text(f"{TOKEN},lab,lab,system:masters\n")
    run(f"ip link set lo up && openssl genrsa -out {LAB}/accounts.key 2048")
    processes = [
        spawn("etcd", "--data-dir etcd --unsafe-no-fsync"),
        spawn(
            "kube-apiserver",
            "--etcd-servers http://127.0.0.1:2379 --cert-dir certificates --token-auth-file tokens "
            "--bind-address 127.0.0.1 --advertise-address 10.77.0.1 --service-account-issuer lab "
            "--service-account-key-file accounts.key --service-account-signing-key-file accounts.key "
            "--service-cluster-ip-range 10.78.0.0/24 --disable-admission-plugins TaintNodesByCondition "
            "--authorization-mode RBAC",
        ),
    ]
    eventually("the API server is ready", lambda: responds(f"{SERVER}/readyz"))
    common = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
    processes.append(spawn("kube-controller-manager", f"{common} --controllers {CONTROLLERS}"))
    processes.append(spawn("kube-scheduler", common))
    for name in "abc":
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name}
        status = {"allocatable": {"cpu": "8", "memory": "32Gi", "pods": "50"}}
        api("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
    for group, kinds in FOREIGN_KINDS.items():
        for kind in kinds:
            define(group, kind)
    return processes


def define(group: str, kind: str) -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": group,
        "scope": "Namespaced",
        "names": {"kind": kind, "plural": f"{kind.lower()}s"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definition = {"metadata": {"name": f"{kind.lower()}s.{group}"}, "spec": spec}
    api("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)


def delete_namespace(name: str) -> None:
    path = f"/api/v1/namespaces/{name}"
    if api("GET", path):
        api("DELETE", path)
        eventually(f"{name} is deleted", lambda: not api("GET", path))
