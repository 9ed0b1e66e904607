"""Workload identity with a real Kubernetes API server as the issuer."""

import secrets
import subprocess
import unittest

import lab
from github import openssl
from lab import until

LEASE = {"owner": "pod", "ttl_ms": 600_000}


class ApiServer(unittest.TestCase):
    def setUp(self):
        self.cluster = self.enterContext(lab.running())
        self.directory = self.cluster.directory
        self.port, self.etcd, peer = lab.free_ports(3)
        self.url = f"https://127.0.0.1:{self.port}"
        self.token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{self.token},test,test,system:masters\n")
        clients = f"http://127.0.0.1:{self.etcd}"
        urls = f"--listen-client-urls {clients} --advertise-client-urls {clients}"
        self.spawn("etcd", f"--data-dir etcd --unsafe-no-fsync {urls} --listen-peer-urls http://127.0.0.1:{peer}")

    def spawn(self, program, arguments):
        with (self.directory / f"{program}.out").open("a") as log:
            process = subprocess.Popen([program, *arguments.split()], cwd=self.directory, stdout=log, stderr=log)
        self.addCleanup(lab.stop, process)
        return process

    def start_api_server(self, key):
        server = self.spawn(
            "kube-apiserver",
            f"--etcd-servers http://127.0.0.1:{self.etcd} --cert-dir certificates --token-auth-file tokens "
            f"--bind-address 127.0.0.1 --secure-port {self.port} --advertise-address 10.77.0.1 "
            "--endpoint-reconciler-type none --service-cluster-ip-range 10.78.0.0/24 --authorization-mode RBAC "
            f"--service-account-issuer {self.url} --service-account-jwks-uri {self.url}/openid/v1/jwks "
            f"--service-account-key-file {key} --service-account-signing-key-file {key}",
        )
        until("the API server is ready", lambda: self.kubectl("get --raw /readyz", check=False) == "ok")
        return server

    def kubectl(self, arguments, check=True):
        connection = f"--server {self.url} --token {self.token} --insecure-skip-tls-verify"
        command = ["kubectl", *connection.split(), *arguments.split()]
        environment = {**lab.ENVIRONMENT, "HOME": str(self.directory)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=check).stdout.strip()

    def jwt(self, audience, account="deployer"):
        return self.kubectl(f"-n shop create token {account} --audience {audience}")

    def acquire(self, jwt, name):
        return self.cluster.request(jwt, "POST", f"/v1/locks/{name}", LEASE, self.cluster.follower())

    def supply_keys(self):
        keys = self.directory / "jwks.json"
        keys.write_text(self.kubectl("get --raw /openid/v1/jwks"))
        self.cluster.cli("issuers", "add", "supplied", "--url", self.url, "--keys", keys)

    def test_service_account_authenticates_through_key_rotation(self):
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
        until("discovery is public", lambda: self.cluster.cli(*add, check=False).returncode == 0)
        self.supply_keys()
        claims = "--claim /kubernetes.io/namespace=shop --claim /kubernetes.io/serviceaccount/name=deployer"
        running = []
        # Each issuer has a credential and an audience with its name.
        for name in ["fetched", "supplied"]:
            self.cluster.cli(
                *f"tokens create {name} --issuer {name} --audience {name} --right acquire {claims}".split()
            )
            self.assertEqual(self.acquire(self.jwt(name, "other"), name)[0], 401)
            jwt = self.jwt(name)
            lease = self.acquire(jwt, name)[1]
            self.assertEqual(lease["metadata"], {"oarlock.subject": "system:serviceaccount:shop:deployer"})
            running.append((jwt, lease["lease_id"]))

        lab.stop(server)
        self.start_api_server("second.key")
        rotated = self.jwt("fetched")
        until("the leader has fetched the new key", lambda: self.acquire(rotated, "rotated")[0] == 200)
        self.assertIn("unknown key", self.acquire(self.jwt("supplied"), "new")[1]["detail"])
        self.supply_keys()
        self.assertEqual(self.acquire(self.jwt("supplied"), "new")[0], 200)
        for jwt, lease_id in running:
            self.assertEqual(self.cluster.request(jwt, "POST", f"/v1/leases/{lease_id}/renew")[0], 200)
            self.assertIn("retired", self.acquire(jwt, "late")[1]["detail"])
