"""A cluster with TLS and access control, and the valid and invalid credentials for its clients."""

from __future__ import annotations

import asyncio
import json
import ssl
import tempfile
from functools import partial
from pathlib import Path

from testbed import ONE_THREAD, STABLE_TIMEOUTS, Cluster, create_certificates, eventually_async, in_thread, send_http

#: The names of a valid and an expired client certificate.
GOOD, EXPIRED = "good", "expired"


class SecureCluster(Cluster):
    """A cluster that admits only clients with a certificate or an access token."""

    def __init__(self) -> None:
        pki = tempfile.TemporaryDirectory(prefix="oarlock-pki-")
        self._pki = Path(pki.name)
        create_certificates(self._pki)
        client_tls = {"tls_client_ca": self.ca, "tls_revoked": str(self._pki / "ca.crl")}
        super().__init__({**ONE_THREAD, **STABLE_TIMEOUTS, **client_tls}, pki=self._pki)
        self.cleanup.enter_context(pki)
        #: Concurrent updates of the CRL would lose a revocation.
        self._crl_lock = asyncio.Lock()

    @property
    def ca(self) -> str:
        """The path of the CA certificate."""
        return str(self._pki / "ca.crt")

    def certificate(self, name: str) -> dict[str, str]:
        """Returns the environment variables for a client with this certificate."""
        directory = self._pki if name in (GOOD, EXPIRED) else self.directory / name
        stem = directory / f"client-{name}"
        return {"CA": self.ca, "CERT": f"{stem}.crt", "KEY": f"{stem}.key"}

    def start(self) -> None:
        """Starts the nodes, and creates the first access token and the client certificates."""
        self.oarlock("pki", "revoke", "--dir", self._pki)
        super().start()
        self.create_admin_token()
        self.oarlock("pki", "client", GOOD, "--dir", self._pki)
        self.oarlock("pki", "client", EXPIRED, "--days", "0", "--dir", self._pki)
        for name in (GOOD, EXPIRED):
            self.oarlock("tokens", "create", name, "--certificate", "--permission", "acquire")

    async def foreign(self, name: str) -> dict[str, str]:
        """Returns the environment variables for a client whose certificate is from an unknown
        CA.
        """
        directory = str(self.directory / name)
        await in_thread(self.oarlock, "pki", "init", "--dir", directory)
        await in_thread(self.oarlock, "pki", "client", name, "--dir", directory)
        return self.certificate(name)

    async def administer(self, *arguments: str) -> str:
        """Runs a command of the CLI as the administrator, and returns its JSON output."""
        return await in_thread(self.oarlock, *arguments, "--output", "json")

    async def _tokens(self, *arguments: str) -> str:
        return await self.administer("tokens", *arguments)

    async def create_token(self, prefix: str) -> tuple[str, str]:
        """Creates an access token for the locks under a prefix, and returns its id and its
        secret.
        """
        rights = ("--permission", f"acquire:{prefix}/", "--permission", f"inspect:{prefix}/")
        token = json.loads(await self._tokens("create", "client", *rights))
        return token["token_id"], token["access_token"]

    async def create_limited_token(self, identity: str, requests_per_second: int) -> str:
        """Creates an identity with a rate quota, and returns the secret of its access token."""
        options = (
            "--permission",
            "acquire",
            "--permission",
            "inspect",
            "--requests-per-second",
            str(requests_per_second),
        )
        return str(json.loads(await self._tokens("create", identity, *options))["access_token"])

    async def create_certificate(self, name: str) -> dict[str, str]:
        """Creates a client certificate with permissions, and returns the environment variables for
        it.
        """
        await in_thread(self.oarlock, "pki", "client", name, "--dir", str(self._pki))
        await self._tokens("create", name, "--certificate", "--permission", "acquire")
        stem = self._pki / f"client-{name}"
        return {"CA": self.ca, "CERT": f"{stem}.crt", "KEY": f"{stem}.key"}

    async def revoke(self, token_id: str) -> None:
        """Revokes an access token or, for `cert-NAME`, the permissions of a certificate."""
        await self._tokens("revoke", token_id)

    async def revoke_certificate(self, name: str) -> None:
        """Adds a certificate from `create_certificate` to the CRL, and waits until all nodes reject it."""
        stem = self._pki / f"client-{name}"
        tls = ssl.create_default_context(cafile=self.ca)
        tls.load_cert_chain(f"{stem}.crt", f"{stem}.key")
        async with self._crl_lock:
            await in_thread(self.oarlock, "pki", "revoke", stem.name, "--dir", self._pki)

        def is_rejected_by(endpoint: str) -> bool:
            try:
                send_http(endpoint, "GET", "/livez", tls=tls)
            except ssl.SSLError:
                return True
            return False

        for node in self.nodes:
            await eventually_async("the node has the new CRL", partial(in_thread, is_rejected_by, node.endpoint))
