"""Workload identity with a real Kubernetes API server as the issuer."""

import secrets
import subprocess
import unittest

import lab
import manual
from testbed import ENVIRONMENT, TIMEOUT_S, Response, eventually, markdown, reserve_port
from testbed.issuer import openssl

LEASE = {"owner": "pod", "ttl_ms": 600_000}
#: The URL that stands for the issuer in the manual.
EXAMPLE_URL = "https://kubernetes.default.svc.cluster.local"


class ApiServer(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(lab.running())
        self.directory = self.cluster.directory
        self.port, self.etcd, peer = (reserve_port(self.cluster.cleanup) for _ in range(3))
        self.url = f"https://127.0.0.1:{self.port}"
        self.token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{self.token},test,test,system:masters\n")
        clients = f"http://127.0.0.1:{self.etcd}"
        urls = f"--listen-client-urls {clients} --advertise-client-urls {clients}"
        self.spawn("etcd", f"--data-dir etcd --unsafe-no-fsync {urls} --listen-peer-urls http://127.0.0.1:{peer}")

    def spawn(self, program: str, arguments: str) -> subprocess.Popen[bytes]:
        with (self.directory / f"{program}.out").open("a") as log:
            process = subprocess.Popen([program, *arguments.split()], cwd=self.directory, stdout=log, stderr=log)
        self.addCleanup(lab.stop, process)
        return process

    def start_api_server(self, key: str) -> subprocess.Popen[bytes]:
        server = self.spawn(
            "kube-apiserver",
            f"--etcd-servers http://127.0.0.1:{self.etcd} --cert-dir certificates --token-auth-file tokens "
            f"--bind-address 127.0.0.1 --secure-port {self.port} --advertise-address 10.77.0.1 "
            "--endpoint-reconciler-type none --service-cluster-ip-range 10.78.0.0/24 --authorization-mode RBAC "
            f"--service-account-issuer {self.url} --service-account-jwks-uri {self.url}/openid/v1/jwks "
            f"--service-account-key-file {key} --service-account-signing-key-file {key}",
        )
        eventually("the API server is ready", lambda: self.kubectl("get --raw /readyz", check=False) == "ok")
        return server

    def kubectl(self, arguments: str, check: bool = True) -> str:
        connection = f"--server {self.url} --token {self.token} --insecure-skip-tls-verify"
        command = ["kubectl", *connection.split(), *arguments.split()]
        environment = {**ENVIRONMENT, "HOME": str(self.directory)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=check).stdout.strip()

    def jwt(self, audience: str, account: str = "deployer") -> str:
        return self.kubectl(f"-n shop create token {account} --audience {audience}")

    def acquire(self, jwt: str, name: str) -> Response:
        return self.cluster.request(jwt, "POST", f"/v1/locks/{name}", LEASE, self.cluster.follower().id)

    def supply_keys(self) -> None:
        keys = self.directory / "jwks.json"
        keys.write_text(self.kubectl("get --raw /openid/v1/jwks"))
        self.cluster.cli("issuers", "add", "supplied", "--url", self.url, "--keys", keys)

    def shell(self, script: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a block of the guide with the kubeconfig and the oarlock token of an administrator."""
        script = script.replace(EXAMPLE_URL, self.url)
        environment = self.cluster.environment(
            OARLOCK_ACCESS_TOKEN=self.cluster.admin_token,
            HOME=str(self.directory),
            PATH=f"{self.directory}:{ENVIRONMENT['PATH']}",
        )
        command = ["bash", "-eo", "pipefail", "-c", script]
        done = subprocess.run(
            command,
            env=environment,
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        self.assertTrue(done.returncode == 0 or not check, done.stderr)
        return done

    def run_pod(self, name: str) -> None:
        """Runs the `oarlock` container of a recipe with the JWT that a kubelet would request for it."""
        manifest = manual.recipe(name)
        self.kubectl(f"apply --dry-run=server -f {manual.RECIPES / name}")
        pod = manifest["spec"].get("jobTemplate", manifest)["spec"]["template"]["spec"]
        projected = pod["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"]
        account = f"-n {manifest['metadata']['namespace']} create token {pod['serviceAccountName']}"
        jwt = self.kubectl(f"{account} --audience {projected['audience']} --duration {projected['expirationSeconds']}s")
        (self.directory / "token").write_text(jwt)
        command = [*pod.get("initContainers", []), *pod["containers"]][0]["command"]
        # The program of the recipe is ready at once, and reports its lock. A sidecar runs no program.
        arguments = command[1 : command.index("--") if "--" in command else None]
        for flag in {"--probe", "--ready-url", "--release-after"} & {*arguments}:
            del arguments[arguments.index(flag) : arguments.index(flag) + 2]
        environment = self.cluster.environment(OARLOCK_TOKEN_FILE=str(self.directory / "token"))
        run = [lab.PROGRAM, *arguments, "--", "printenv", "OARLOCK_LOCK"]
        done = subprocess.run(run, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
        self.assertEqual((done.returncode, done.stdout.strip()), (0, command[2]), done.stderr)

    def test_guide_sets_up_credentials_for_recipes(self) -> None:
        for key in ["first.key", "second.key"]:
            openssl(f"genrsa -out {key} 2048", self.directory)
        # The API server also has a name that is not the issuer's.
        new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
        names = "-addext subjectAltName=IP:127.0.0.1,DNS:localhost -addext basicConstraints=CA:FALSE"
        files = "-keyout certificates/apiserver.key -out certificates/apiserver.crt"
        (self.directory / "certificates").mkdir()
        openssl(f"{new} -subj /CN=ca -keyout ca.key -out ca.pem", self.directory)
        openssl(f"{new} -subj /CN=apiserver {names} -CA ca.pem -CAkey ca.key {files}", self.directory)
        server = self.start_api_server("first.key")
        (self.directory / "oarlock").symlink_to(lab.PROGRAM)
        self.shell(
            f"kubectl config set-cluster test --server {self.url} --certificate-authority ca.pem\n"
            f"kubectl config set-credentials test --token {self.token}\n"
            "kubectl config set-context test --cluster test --user test && kubectl config use-context test\n"
            "kubectl create namespace shop"
        )
        find_issuer = markdown.code(manual.GUIDE, "Kubernetes")[0].splitlines()[0]
        printed = self.shell(f'{find_issuer} && echo "$issuer"')
        self.assertEqual(printed.stdout.strip(), self.url)
        fetch_keys = markdown.code_containing(manual.REFERENCE, "Keys of a private Kubernetes cluster", "--issuer-ca")
        *prepare, add = fetch_keys.replace("\\\n", "").splitlines()
        self.shell("\n".join(prepare))
        eventually("discovery is public", lambda: self.shell(add, check=False).returncode == 0)
        other_address = add.replace(EXAMPLE_URL, f"https://localhost:{self.port}")
        self.assertIn("must be exactly the same", self.shell(other_address, check=False).stderr)

        self.shell(markdown.code_containing(manual.GUIDE, "Kubernetes", "tokens create nightly"))
        self.assertIn(
            "as nightly", self.shell(markdown.code_containing(manual.GUIDE, "Kubernetes", "oarlock whoami")).stdout
        )
        self.shell(markdown.code_containing("docs/guides/leader-election.md", "On Kubernetes", "tokens create worker"))
        for name in ["cronjob.yaml", "deployment.yaml", "sidecar.yaml"]:
            with self.subTest(name):
                self.run_pod(name)

        def status(jwt: str) -> int:
            return self.cluster.request(jwt, "GET", "/v1/whoami", node=self.cluster.leader().id)[0]

        # With another key, the API server stands for a rotation, and for a second cluster with the same URL.
        first = self.jwt("oarlock:locks/nightly", "nightly")
        supply_keys = markdown.code_containing(manual.GUIDE, "Kubernetes", "--keys")
        self.shell(supply_keys.splitlines()[0] + " && mv jwks.json first.json")
        lab.stop(server)
        self.start_api_server("second.key")
        self.assertEqual(status(first), 200, "a withdrawn key is valid until the next fetch")
        self.shell(add)
        self.assertEqual(status(first), 401)

        self.cluster.cli("issuers", "add", "k8s", "--url", self.url, "--keys", self.directory / "first.json")
        self.shell(supply_keys.replace("add k8s", "add k8s-eu"))
        self.assertEqual(status(first), 200, "an issuer with another name replaces nothing")
        self.shell(supply_keys)
        self.assertEqual(status(first), 401, "an issuer with the same name replaces the keys")

    def test_service_account_authenticates_through_key_rotation(self) -> None:
        openssl("genrsa -out first.key 2048", self.directory)
        openssl("ecparam -name prime256v1 -genkey -noout -out second.key", self.directory)
        server = self.start_api_server("first.key")
        self.kubectl("create namespace shop")
        for account in ["deployer", "other"]:
            self.kubectl(f"-n shop create serviceaccount {account}")

        add = [
            "issuers",
            "add",
            "fetched",
            "--url",
            self.url,
            "--issuer-ca",
            self.directory / "certificates/apiserver.crt",
        ]
        self.assertIn("HTTP 403; allow anonymous access", self.cluster.cli(*add, check=False).stdout)
        role = "system:service-account-issuer-discovery"
        self.kubectl(f"create clusterrolebinding public-issuer --clusterrole {role} --group system:unauthenticated")
        eventually("discovery is public", lambda: self.cluster.cli(*add, check=False).returncode == 0)
        self.supply_keys()
        claims = "--claim /kubernetes.io/namespace=shop --claim /kubernetes.io/serviceaccount/name=deployer"
        running = []
        # Each issuer has a credential and an audience with its name.
        for name in ["fetched", "supplied"]:
            self.cluster.cli(
                *f"tokens create {name} --issuer {name} --audience {name} --permission acquire {claims}".split()
            )
            self.assertEqual(self.acquire(self.jwt(name, "other"), name)[0], 401)
            jwt = self.jwt(name)
            lease = self.acquire(jwt, name)[1]
            self.assertEqual(lease["metadata"], {"oarlock.subject": "system:serviceaccount:shop:deployer"})
            running.append((jwt, lease["lease_id"]))

        lab.stop(server)
        self.start_api_server("second.key")
        rotated = self.jwt("fetched")
        eventually("the leader has fetched the new key", lambda: self.acquire(rotated, "rotated")[0] == 200)
        self.assertIn("unknown key", self.acquire(self.jwt("supplied"), "new")[1]["detail"])
        self.supply_keys()
        self.assertEqual(self.acquire(self.jwt("supplied"), "new")[0], 200)
        for jwt, lease_id in running:
            self.assertEqual(self.cluster.request(jwt, "POST", f"/v1/leases/{lease_id}/renew")[0], 200)
            self.assertIn("retired", self.acquire(jwt, "late")[1]["detail"])
