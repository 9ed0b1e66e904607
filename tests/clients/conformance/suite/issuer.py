"""The testbed's issuer of JWTs, for one scenario on a cluster that other scenarios share."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator

from testbed import in_thread
from testbed.issuer import Issuer, Key

from .secure_cluster import SecureCluster

#: The lifetime of a JWT in seconds. No client refreshes its JWT on schedule during a scenario.
LIFETIME = 7_200


class ScenarioIssuer(Issuer):
    """The issuer, its credential and its audience have one name, which no other scenario uses."""

    def __init__(self, cluster: SecureCluster, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.name = self.audience = f"ci-{uuid.uuid4().hex}"
        self.validity_s = LIFETIME
        #: Set when a request for the keys has failed.
        self.failed_fetch = asyncio.Event()
        self._cluster = cluster
        self._loop = loop
        # Each language has its own way to trust a CA, so the clients get their JWTs without TLS.
        self._token_url = f"{self.listen()}/token?api-version=2.0"

    def on_failed_request(self) -> None:
        self._loop.call_soon_threadsafe(self.failed_fetch.set)

    async def rotate(self) -> None:
        """Replaces the signing key, without telling the cluster."""
        self.key = await in_thread(Key, self.directory)

    async def register(self) -> None:
        """Adds the issuer to the cluster, which fetches its current key."""
        await self._cluster.administer("issuers", "add", self.name, "--url", self.url, "--issuer-ca", str(self.ca))

    def job_variables(self) -> dict[str, str]:
        variables = {"OARLOCK_CA": self._cluster.ca, "ACTIONS_ID_TOKEN_REQUEST_URL": self._token_url}
        return super().job_variables() | variables


@contextlib.asynccontextmanager
async def trusted_issuer(cluster: SecureCluster) -> AsyncIterator[ScenarioIssuer]:
    """Runs an issuer, and creates a credential for its JWTs that accepts only its initial `subject`."""
    with await in_thread(ScenarioIssuer, cluster, asyncio.get_running_loop()) as issuer:
        await issuer.register()
        conditions = ("--issuer", issuer.name, "--audience", issuer.name, "--claim", f"sub={issuer.subject}")
        await cluster.administer("tokens", "create", issuer.name, *conditions, "--permission", "acquire")
        yield issuer
