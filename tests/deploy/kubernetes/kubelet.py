"""Fakes the kubelets, the volume provisioner, DNS and the Services `oarlock` and `kubernetes`.

Each pod runs the real binary as its manifest specifies: as the given user, in a read-only root
without a shell, and in a network namespace with a new address in each IP family of the cluster.
Network policies and resource limits are not enforced.
"""

import base64
import contextlib
import functools
import itertools
import json
import os
import random
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from plane import CERTIFICATE, LAB, api, responds, run

# The prefixes of the pods' addresses. Number 1 is the address of the Services.
IPV4, IPV6 = "10.77.0.", "fd77::"
HOSTS = LAB / "hosts"
# Long election timeouts, so that a busy test host causes no elections.
SLOW_ELECTIONS = {"OARLOCK_ELECTION_TIMEOUT_MIN_MS": "2000", "OARLOCK_ELECTION_TIMEOUT_MAX_MS": "4000"}
NUMBERS = itertools.count(2)


def now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def add_address(prefix: str, number: int) -> str:
    """Returns the arguments of `ip` that add an address which is usable immediately."""
    return f"address add {prefix}{number}/{'64 nodad' if prefix == IPV6 else '24'}"


class MissingSourceError(Exception):
    """A ConfigMap, Secret or ServiceAccount that a pod requires does not exist."""


class Pod:
    def __init__(self, pod: dict, families: list[str]) -> None:
        self.name, self.uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        self.namespace = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        self.path = f"{self.namespace}/pods/{self.name}"
        self.labels, self.spec = pod["metadata"].get("labels", {}), pod["spec"]
        (self.container,) = self.spec["containers"]
        self.service_account = self.spec["serviceAccountName"]
        self.is_node = self.labels.get("app.kubernetes.io/name") == "oarlock"
        self.directory = LAB / "pods" / self.uid
        self.root = self.directory / "root"
        self.number = next(NUMBERS)
        self.families = families
        self.address = f"{families[0]}{self.number}"
        self.url_hosts = [
            f"[{prefix}{self.number}]" if prefix == IPV6 else f"{prefix}{self.number}" for prefix in families
        ]
        self.process: subprocess.Popen | None = None
        self.environment: dict[str, str] = {}
        self.status: tuple[str, bool] = ("Pending", False)
        self.started_at = self.probed_at = 0.0
        self.deleted_at: float | None = None
        self.failures = 0
        self.make_sandbox()

    def make_sandbox(self) -> None:
        n, root = self.number, self.root
        addresses = [f"ip -n p{n} {add_address(prefix, n)} dev eth0" for prefix in self.families]
        run(f"""set -e; umask 022
            ip netns add p{n}; ip link add v{n} type veth peer name eth0 netns p{n}
            ip link set v{n} master pods up; {"; ".join(addresses)}
            ip netns exec p{n} sh -c 'echo {int(IPV6 not in self.families)} > /proc/sys/net/ipv6/conf/all/disable_ipv6'
            ip -n p{n} link set eth0 up; ip -n p{n} link set lo up
            mkdir -p {root}; cd {root}; mkdir -p usr/bin etc dev proc; touch usr/bin/oarlock etc/hosts dev/null
            mkdir -p {" ".join("." + it["mountPath"] for it in self.container["volumeMounts"])}
            ln -s /proc/self/fd/0 dev/stdin
            libraries=$(ls -d /lib /lib64 || true)
            for it in $libraries; do mkdir .$it; done
            mount --bind -o ro {root} {root}; cd {root}
            for it in $libraries; do mount --bind -o ro $it .$it; done
            mount --bind -o ro "$OARLOCK_BIN" usr/bin/oarlock; mount --bind -o ro {HOSTS} etc/hosts
            mount --bind /dev/null dev/null; mount -t proc proc proc""")
        volumes = {it["name"]: it for it in self.spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            source = self.directory / mount["name"]
            if claim := volumes[mount["name"]].get("persistentVolumeClaim"):
                claim = api("GET", f"{self.namespace}/persistentvolumeclaims/{claim['claimName']}")
                source = Path("/run", claim["spec"]["volumeName"])
                (source / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
            source.mkdir(exist_ok=True)
            os.chown(source, 0, self.spec["securityContext"]["fsGroup"])
            source.chmod(0o2775)
            mode = "ro" if mount.get("readOnly") else "rw"
            run(f"mount --bind -o {mode} {source} {root}{mount['mountPath']}")

    def data(self, kind: str, name: str, optional: bool = False) -> dict[str, str]:
        found = api("GET", f"{self.namespace}/{kind}/{name}")
        if not found and not optional:
            raise MissingSourceError(f"{self.name} is missing {kind}/{name}")
        data = found.get("data", {})
        if kind == "secrets":
            return {key: base64.b64decode(value).decode() for key, value in data.items()}
        return data

    def project(self) -> None:
        """Writes ConfigMaps, Secrets and service account tokens into their volumes."""
        for volume in self.spec["volumes"]:
            settings = volume.get("projected") or volume.get("configMap") or volume.get("secret")
            for source in settings.get("sources", [volume]) if settings else []:
                for name, text in self.files(source).items():
                    new = self.directory / volume["name"] / "..new"
                    new.write_text(text)
                    os.chown(new, 0, self.spec["securityContext"]["fsGroup"])
                    new.chmod(settings["defaultMode"])
                    new.rename(new.with_name(name))

    def files(self, source: dict) -> dict[str, str]:
        if token := source.get("serviceAccountToken"):
            spec = {"audiences": [token["audience"]]} if "audience" in token else {}
            path = f"{self.namespace}/serviceaccounts/{self.service_account}/token"
            response = api("POST", path, {"spec": spec})
            if not response:
                raise MissingSourceError(f"{self.name} is missing its service account")
            return {token["path"]: response["status"]["token"]}
        if settings := source.get("configMap"):
            if settings["name"] == "kube-root-ca.crt":
                return {"ca.crt": CERTIFICATE.read_text()}
            data = self.data("configmaps", settings["name"])
        elif settings := source.get("secret"):
            data = self.data("secrets", settings.get("secretName") or settings["name"])
        else:
            return {}
        return {it["path"]: data[it["key"]] for it in settings.get("items", [])} or data

    def variables(self) -> dict[str, str]:
        dockerfile = Path("cluster/Dockerfile").read_text()
        image_env = re.findall(r"^ENV (.*)", dockerfile, re.MULTILINE)[-1]
        found = dict(it.split("=") for it in image_env.split()) | SLOW_ELECTIONS
        found |= {"KUBERNETES_SERVICE_HOST": f"{self.families[0]}1", "KUBERNETES_SERVICE_PORT": "443"}
        for source in (it["configMapRef"] for it in self.container.get("envFrom", [])):
            found |= self.data("configmaps", source["name"], source.get("optional"))
        for it in self.container.get("env", []):
            source = it.get("valueFrom", {})
            if field := source.get("fieldRef"):
                found[it["name"]] = self.labels[field["fieldPath"].split("'")[1]]
            elif secret := source.get("secretKeyRef"):
                if data := self.data("secrets", secret["name"], secret.get("optional")):
                    found[it["name"]] = data[secret["key"]]
            else:
                value = re.sub(r"\$\((\w+)\)", lambda m: found.get(m[1], m[0]), it["value"])
                found[it["name"]] = value
        return found

    def start(self) -> None:
        try:
            self.project()
        except MissingSourceError:
            # Like a real kubelet, wait until the Secret exists.
            return
        self.environment = self.variables()
        user = self.spec["securityContext"]["runAsUser"]
        enter = [shutil.which("nsenter"), f"--net=/run/netns/p{self.number}"]
        enter += [shutil.which("chroot"), f"--userspec={user}:{user}", str(self.root)]
        command = [*enter, "/usr/bin/oarlock", *self.container["args"]]
        with (self.directory / "log").open("a") as log:
            self.process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        (self.directory / "container").write_text(json.dumps([enter, self.environment, user]))
        self.started_at = time.monotonic()

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
        (self.directory / "container").unlink(missing_ok=True)

    def report(self, phase: str, is_ready: bool) -> None:
        if self.status != (phase, is_ready):
            ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now()}
            status = {"phase": phase, "podIP": self.address, "conditions": [ready]}
            api("PATCH", f"{self.path}/status", {"status": status})
            self.status = (phase, is_ready)

    def probe(self) -> None:
        probe = self.container.get("readinessProbe")
        if not probe or time.monotonic() - self.probed_at < probe["periodSeconds"]:
            return
        self.probed_at = time.monotonic()
        with contextlib.suppress(MissingSourceError):
            self.project()
        request = probe["httpGet"]
        ports = {it["name"]: it["containerPort"] for it in self.container["ports"]}
        url = f"{request['scheme'].lower()}://{self.url_hosts[0]}:{ports[request['port']]}{request['path']}"
        self.failures = 0 if responds(url, probe["timeoutSeconds"]) else self.failures + 1
        if not 0 < self.failures < probe["failureThreshold"]:
            self.report("Running", self.failures == 0)

    def pre_stop_s(self) -> int:
        lifecycle = self.container.get("lifecycle")
        return lifecycle["preStop"]["sleep"]["seconds"] if lifecycle else 0

    def stop(self) -> None:
        self.deleted_at = self.deleted_at or time.monotonic()
        since = time.monotonic() - self.deleted_at
        if not self.is_running():
            self.kill()
            api("DELETE", self.path, {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})
        elif since > self.spec["terminationGracePeriodSeconds"]:
            raise AssertionError(f"{self.name} did not stop within its grace period")
        elif since > self.pre_stop_s() and self.process:
            self.process.terminate()
            # Send only one signal. A second one would make the node skip its graceful shutdown.
            self.process.wait(self.spec["terminationGracePeriodSeconds"] - since)

    def step(self, is_deleted: bool, is_broken: bool) -> None:
        if is_deleted:
            self.stop()
        elif is_broken:
            self.kill()
            self.report("Running", False)
        elif self.is_running():
            self.probe()
        elif self.process and self.spec["restartPolicy"] == "Never":
            self.report("Failed" if self.process.returncode else "Succeeded", False)
        else:
            self.report("Running", False)
            if time.monotonic() - self.started_at > 5:
                self.start()


class Kubelet:
    def __init__(self) -> None:
        self.pods: dict[str, Pod] = {}
        # The IP families of new pods, with the primary family first.
        self.families = [IPV4]
        # Injected faults, by pod name. A `broken` pod's container does not start. An `unresponsive`
        # pod's host has died, but Kubernetes has not detected that yet.
        self.broken: set[str] = set()
        self.unresponsive: set[str] = set()
        # An `unready` pod runs, but fails its readiness probe.
        self.unready: set[str] = set()
        # The minimum number of nodes that were running at the same time.
        self.running_min = 0
        self.error: BaseException | None = None
        HOSTS.touch()
        HOSTS.chmod(0o644)
        run(f"""set -e; mount -t tmpfs run /run; ip link add pods address 02:00:00:00:00:01 type bridge
            ip {add_address(IPV4, 1)} dev pods; ip {add_address(IPV6, 1)} dev pods; ip link set pods up""")
        threading.Thread(target=self.reconcile_forever, daemon=True).start()
        for port, backend in [(7400, self.ready_node), (443, lambda: ("127.0.0.1", 6443))]:
            threading.Thread(target=proxy, args=(port, backend), daemon=True).start()

    @staticmethod
    @functools.cache
    def shared() -> "Kubelet":
        return Kubelet()

    @contextlib.contextmanager
    def network(self, *families: str) -> Iterator[None]:
        """Gives the pods that start meanwhile an address in each of these families, and no other."""
        self.families = list(families)
        try:
            yield
        finally:
            self.families = [IPV4]

    def nodes(self) -> dict[str, Pod]:
        return {pod.name: pod for pod in list(self.pods.values()) if pod.is_node}

    def reconcile_forever(self) -> None:
        try:
            while True:
                self.provision()
                self.step()
                time.sleep(0.5)
        except BaseException as error:
            self.error = error
            raise

    def provision(self) -> None:
        for claim in api("GET", "/api/v1/persistentvolumeclaims")["items"]:
            name = f"volume-{claim['metadata']['uid']}"
            if "volumeName" in claim["spec"] or api("GET", f"/api/v1/persistentvolumes/{name}"):
                continue
            spec = {
                "capacity": claim["spec"]["resources"]["requests"],
                "accessModes": claim["spec"]["accessModes"],
                "claimRef": {key: claim["metadata"][key] for key in ["namespace", "name", "uid"]},
                "hostPath": {"path": f"/run/{name}"},
            }
            api("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})

    def step(self) -> None:
        placed = api("GET", "/api/v1/pods?fieldSelector=spec.nodeName!=")["items"]
        wanted = {it["metadata"]["uid"]: it for it in placed}
        for uid in self.pods.keys() - wanted.keys():
            self.pods.pop(uid).kill()
        for uid in wanted.keys() - self.pods.keys():
            self.pods[uid] = Pod(wanted[uid], self.families)
        names = [f"{pod.address} {name}.oarlock-peers\n" for name, pod in self.nodes().items()]
        # Overwrite the file in place, at a fixed length, because the pods have it bind-mounted.
        with HOSTS.open("r+") as hosts:
            hosts.write("".join([f"127.0.0.1 localhost\n{self.families[0]}1 oarlock\n", *names]).ljust(999))
        for uid, pod in self.pods.items():
            if pod.name in self.unresponsive:
                pod.kill()
            elif pod.name in self.unready:
                pod.report("Running", False)
            else:
                pod.step("deletionTimestamp" in wanted[uid]["metadata"], pod.name in self.broken)
        self.running_min = min(self.running_min, sum(pod.is_running() for pod in self.nodes().values()))

    def ready_node(self) -> tuple[str, int]:
        """Picks a pod that Kubernetes considers ready."""
        ready = [it for it in self.nodes().values() if it.status[1] and not it.deleted_at]
        return random.choice(ready).address, 7400


@contextlib.contextmanager
def jobs(kubelet: Kubelet, *options: str) -> Iterator[None]:
    """Runs jobs through the Service. Checks that none fails and that two nodes stay up."""
    command = ["oarlock", "--endpoint", "127.0.0.1:7400", *options]
    command += ["run", "deploy/job", "--wait", "1m", "--", "sleep", "1"]
    done, results = threading.Event(), []

    def work() -> None:
        while not done.is_set():
            results.append(subprocess.run(command, capture_output=True, text=True, check=False))

    kubelet.running_min = 3
    worker = threading.Thread(target=work)
    worker.start()
    try:
        yield
    finally:
        done.set()
        worker.join()
    assert kubelet.running_min == 2, f"{kubelet.running_min} nodes were running"
    failed = [it for it in results if it.returncode]
    assert not failed and len(results) > 3, results
    print(f"{len(results)} jobs", end=" ", flush=True)


def proxy(port: int, backend: Callable[[], tuple[str, int]]) -> None:
    listener = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        client, _ = listener.accept()
        try:
            server = socket.create_connection(backend())
        except (IndexError, OSError):
            client.close()
            continue
        threading.Thread(target=connect, args=(client, server), daemon=True).start()


def connect(client: socket.socket, node: socket.socket) -> None:
    def copy(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    with client, node:
        back = threading.Thread(target=copy, args=(node, client), daemon=True)
        back.start()
        copy(client, node)
        back.join()
