"""The controls of a test cluster. They use the HTTP API, so they work for a fake and a real one."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

from .. import _base, _clock
from .._async import AsyncClient
from .._base import BaseClient, Config
from .._client import Client, finish
from .._engine import Watchdog, Work, engine
from .._requests import Claim, Request, check_acquire, lock_path, new_request_id

C = TypeVar("C", bound="Cluster")

#: The time limit of a control, in seconds. It is generous, for busy CI hosts.
TIMEOUT = 60.0

#: The endpoints of the test clusters that have not been closed.
_open_endpoints: set[str] = set()


class _IgnoresEnvironment(BaseClient):
    """Keeps a developer's credentials and proxy away from the test cluster."""

    def _variables(self) -> Mapping[str, str]:
        return {}


class _TestClient(_IgnoresEnvironment, Client):
    pass


class _AsyncTestClient(_IgnoresEnvironment, AsyncClient):
    pass


class Cluster:
    """A cluster for tests. Close it, or use it in a `with` statement."""

    def __init__(self, endpoint: str, control_endpoint: str | None = None) -> None:
        #: The value for `Client(endpoints)` or `OARLOCK_ENDPOINTS`.
        self.endpoint = endpoint
        self._client = self.client()
        self._control = _TestClient(control_endpoint or endpoint, timeout=TIMEOUT)
        self._endpoints = {endpoint, control_endpoint or endpoint}
        _open_endpoints.update(self._endpoints)

    def client(self, **settings: Any) -> Client:  # noqa: ANN401
        """Returns a client for this cluster. It ignores the `OARLOCK_*` variables."""
        return _TestClient(self.endpoint, **settings)

    def async_client(self, **settings: Any) -> AsyncClient:  # noqa: ANN401
        """Returns an asyncio client for this cluster. It ignores the `OARLOCK_*` variables."""
        return _AsyncTestClient(self.endpoint, **settings)

    def hold(self, name: str, owner: str = "another process") -> Callable[[], None]:
        """Makes someone else hold a free lock. Returns a function that releases it."""
        check_acquire([Claim(name)], owner, {})
        body = {"owner": owner, "ttl_ms": None, "request_id": new_request_id()}
        grant = finish(self._control._send(Request("POST", lock_path(name), "lease_id", body)))
        request = Request("DELETE", f"/v1/leases/{grant.data['lease_id']}", "released")

        def release() -> None:
            finish(self._control._send(request))

        return release

    def lose(self, name: str, reason: str = "lost by the test") -> None:
        """Force-releases a lock. When this returns, its holders in this process have lost it.

        The lock is available again immediately. Raises `LookupError` if it is not held.
        During an outage, the holders notice nothing.
        """
        tokens = self._control.force_release(name, reason=reason, all=True, lock_delay=0)
        if not tokens:
            raise LookupError(f"lock `{name}` is not held; call lose() after it was acquired")
        self._notify_holders(name, tokens)

    def _notify_holders(self, name: str, tokens: tuple[int, ...]) -> None:
        async def renew_now() -> None:
            for holding in list(engine().held.get(name, ())):
                if any(lease.token in tokens for lease in holding.leases):
                    await holding.renew_now()

        finish(Watchdog(Work(engine(), renew_now), f"losing `{name}`", TIMEOUT))

    def held(self) -> dict[str, list[str]]:
        """Returns the owners of each held lock, by lock name."""
        return {
            state["lock"]: [holder["owner"] for holder in state["holders"]]
            for state in self._control.list()
            if state["held"]
        }

    def close(self) -> None:
        """Stops the cluster. Locks that are still held count as released."""

        async def disconnect() -> None:
            for endpoint in self._endpoints:
                engine().disconnect(endpoint)

        _open_endpoints.difference_update(self._endpoints)
        finish(Watchdog(Work(engine(), disconnect), "closing the test cluster", TIMEOUT))

    def __enter__(self: C) -> C:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


@contextlib.contextmanager
def redirect_existing_clients(cluster: Cluster) -> Iterator[None]:
    """Makes the clients that already exist use `cluster`, unless they use another test cluster."""
    began, previous = _clock.monotonic(), _base.select_config

    def select_config(config: Config) -> Config:
        settings = config.settings
        is_for_tests = _open_endpoints.issuperset(map(str, settings.endpoints))
        return config if is_for_tests or settings.read_at > began else cluster._client._config

    _base.select_config = select_config
    try:
        yield
    finally:
        _base.select_config = previous
