"""The context of a scenario: the clients of one driver, the cluster, and the faults that all
drivers share.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, TypeVar
from urllib.parse import quote

from testbed import ONE_THREAD, Cluster, RejectedError, eventually_async, in_thread, reserve_port

from .client import Client, Lock
from .drivers import Driver
from .failure import ConformanceError, TimingError
from .mock_server import Handler, MockServer, healthy, run_mock_server
from .name_server import HOST_NAMES, NameServer, run_name_server
from .proxy import Proxy

C = TypeVar("C", bound=Cluster)

#: A TTL in seconds that outlasts a scenario, so that a missing release is not hidden by an expiry.
LONG = 180.0
#: A lock without a live holder must be free within this many seconds. That is far less than `LONG`,
#: and more than the grace period of a disconnected waiter.
LEFT_SECONDS_MAX = 90.0
#: A cancelled request must leave the queue within this many seconds. That is less than the grace
#: period of 3 s for a closed connection, after which the cluster would remove it anyway.
LEAVE_SECONDS_MAX = 2.5
#: The number of locks that are checked concurrently after a scenario. On a busy host, hundreds of sequential
#: requests take minutes.
CONCURRENT_CHECKS = 8


class FaultBarrier:
    """Synchronizes the drivers of a scenario, so that one fault affects all of them."""

    def __init__(self, parties: int) -> None:
        self._parties = parties
        self._arrived = 0
        self._over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._action: Callable[[], Awaitable[object]] | None = None

    async def arrive(self, action: Callable[[], Awaitable[object]]) -> None:
        """Waits for all drivers, and runs the action of the last one to arrive."""
        self._action = action
        self._arrived += 1
        over = self._over
        await self._act_if_complete()
        await asyncio.shield(over)

    async def leave(self) -> None:
        """Removes a driver, so that the others no longer wait for it."""
        self._parties -= 1
        await self._act_if_complete()

    async def _act_if_complete(self) -> None:
        if self._action is None or self._arrived < self._parties:
            return
        action, over = self._action, self._over
        self._action, self._arrived = None, 0
        self._over = asyncio.get_running_loop().create_future()
        try:
            await action()
        finally:
            over.set_result(None)


class Context:
    """The state of one scenario for one driver."""

    def __init__(self, driver: Driver, cluster: Cluster, barrier: FaultBarrier, seed: str, ttl: float) -> None:
        #: A scenario that restores the cluster replaces it.
        self.cluster = cluster
        #: The TTL for locks that the scenario loses or renews under faults.
        self.ttl = ttl
        #: The client's timeout for scenarios that must outlast it, in seconds.
        self.timeout = ttl / 2
        #: Has the same seed for all drivers, because they share the faults.
        self.random = Random(seed)
        self.clients: list[Client] = []
        #: The end of the nodes' logs, from before `clean_up` removed a private cluster.
        self.node_logs = ""
        #: False for the driver of the CLI.
        self.is_library = driver.is_library
        self.driver = driver
        self._barrier = barrier
        self._servers = contextlib.AsyncExitStack()

    async def client(self, endpoints: str | None = None, **variables: str) -> Client:
        """Starts a client. The keyword arguments are environment variables without the `OARLOCK_`
        prefix.
        """
        return await self._start_client({**variables, "ENDPOINTS": endpoints or self.cluster.endpoints}, ())

    async def impatient_client(self, endpoints: str, name_server: NameServer | None = None, **variables: str) -> Client:
        """Starts a client with the short timeout `self.timeout`."""
        variables |= {"ENDPOINTS": endpoints, "DRIVER_TIMEOUT": f"{self.timeout:g}"}
        return await self._start_client(variables, name_server.launcher if name_server else ())

    async def limited_client(self, descriptors: int) -> Client:
        """Starts a client that cannot open more than this many files."""
        launcher = ("sh", "-c", f'ulimit -n {descriptors} && exec "$@"', "sh")
        return await self._start_client({"ENDPOINTS": self.cluster.endpoints}, launcher)

    async def dns_client(self, name_server: NameServer, endpoints: str) -> Client:
        """Starts a client that resolves host names with this server."""
        return await self._start_client({"ENDPOINTS": endpoints}, name_server.launcher)

    async def job_client(self, environment: dict[str, str], endpoints: str | None = None) -> Client:
        """Starts a client in the environment of a CI job."""
        return await self._start_client({"ENDPOINTS": endpoints or self.cluster.endpoints}, (), **environment)

    async def mock_client(self, handler: Handler = healthy, **variables: str) -> tuple[Client, MockServer]:
        """Starts a mock node, and a client of that node."""
        node = await self.mock_server(handler)
        return await self.client(node.endpoint, **variables), node

    async def _start_client(self, variables: dict[str, str], launcher: Sequence[str], **others: str) -> Client:
        named = {f"OARLOCK_{name}": text for name, text in variables.items()}
        named |= {"OARLOCK_BIN": self.cluster.program, **others}
        letter = "ABCDEFGHIJ"[len(self.clients)]
        client = await Client.start(self.driver, f"{self.driver.name} {letter}", named, launcher)
        self.clients.append(client)
        return client

    def own(self, cluster: C) -> C:
        """Returns the cluster, and closes it at the end of the scenario."""
        self._servers.push_async_callback(in_thread, cluster.close)
        return cluster

    def prepare_cluster(self) -> Cluster:
        """Returns a cluster of one node that only this scenario uses. It has not started yet."""
        cluster = self.own(Cluster(ONE_THREAD | {"api_names": list(HOST_NAMES)}, size=1))
        # A restored node exits if it finds its source at the peer address. Nothing listens at this
        # one, so a scenario can switch between the two clusters without an outage.
        cluster.nodes[0].advertised_peer_port = reserve_port(cluster.cleanup)
        return cluster

    async def start_cluster(self) -> Cluster:
        """Starts a cluster of one node that only this scenario uses."""
        cluster = self.prepare_cluster()
        await in_thread(cluster.start)
        return cluster

    async def restore_cluster(self, *flags: str) -> Cluster:
        """Starts a cluster from a new backup of `self.cluster`, which keeps running."""
        cluster = self.prepare_cluster()
        await in_thread(cluster.start_from_backup, self.cluster, *flags)
        return cluster

    async def proxy(self, port: int, host: str = "127.0.0.1", own_port: int = 0) -> tuple[Proxy, str]:
        """Starts a proxy in front of a port, and returns it with its endpoint."""
        proxy = Proxy(port)
        self._servers.push_async_callback(proxy.end)
        return proxy, await proxy.start(host, own_port)

    async def mock_server(self, handler: Handler = healthy) -> MockServer:
        """Starts a server with scripted responses."""
        return await self._servers.enter_async_context(run_mock_server(handler))

    def refusing_endpoint(self) -> str:
        """Returns an endpoint at which nothing listens."""
        return f"127.0.0.1:{reserve_port(self._servers)}"

    async def name_server(self) -> NameServer:
        """Starts a name server, or skips the scenario if the suite lacks the privileges."""
        return await self._servers.enter_async_context(run_name_server())

    @property
    def locks(self) -> list[Lock]:
        """All locks that the clients were told to acquire."""
        return [lock for client in self.clients for lock in client.locks]

    def name(self, part: str = "lock") -> str:
        """Returns a lock name that no other driver uses."""
        return f"{self.driver.name.replace(':', '-')}/{id(self)}/{part}"

    async def shared_fault(self, action: Callable[[], Awaitable[object]]) -> None:
        """Waits for the other drivers, and then runs the action once for all of them."""
        await self._barrier.arrive(action)

    async def lock_state(self, name: str) -> dict[str, Any]:
        """Returns the state of a lock, independently of the clients under test."""
        return await in_thread(self.cluster.get, f"/v1/locks/{quote(name)}")

    async def heal(self) -> None:
        """Ends all faults of the nodes."""
        await in_thread(self.cluster.heal)

    async def until_queue(self, name: str, length: int) -> None:
        """Waits until the queue of a lock has this length."""

        async def is_so() -> bool:
            self._check()
            return bool((await self.lock_state(name))["queue_length"] == length)

        await eventually_async(f"the queue of `{name}` has length {length}", is_so)

    async def until_waiting(self, waiter: Lock, proxy: Proxy) -> None:
        """Waits until the only waiter of a lock has a dedicated connection through the proxy.

        The queue does not show that, because a multiplexed request can be queued first.
        """

        def is_so() -> bool:
            self._check()
            return proxy.waits > 0

        await eventually_async(f"{waiter} waits on a dedicated connection", is_so)
        await self.until_queue(waiter.names[0], 1)

    async def until_left(self, name: str, length: int) -> None:
        """Waits until a cancelled request has left the queue, which must happen before its grace
        period ends.
        """
        try:
            async with asyncio.timeout(LEAVE_SECONDS_MAX):
                await self.until_queue(name, length)
        except TimeoutError:
            raise TimingError(f"`{name}`: a canceled request is still in the queue") from None

    def _check(self) -> None:
        """Raises if a client has lost its lock, because the awaited condition may then never
        hold.
        """
        for lock in self.locks:
            lock.check()

    async def until_free(self, name: str) -> None:
        """Waits until a lock has no holder and no waiters. Raises after `LEFT_SECONDS_MAX`."""

        async def is_so() -> bool:
            state = await self.lock_state(name)
            return not state["held"] and not state["queue_length"]

        try:
            async with asyncio.timeout(LEFT_SECONDS_MAX):
                await eventually_async(f"`{name}` is free", is_so)
        except TimeoutError:
            state = await self.lock_state(name)
            raise ConformanceError(f"`{name}` is not free, although no client holds or awaits it: {state}") from None

    async def end(self) -> None:
        """Stops the clients, and checks that they leave no lock or waiter behind."""
        for client in self.clients:
            if client.killed_at is None:
                await client.quit()
        names = iter(sorted({name for lock in self.locks for name in lock.names}))

        async def check_names() -> None:
            for name in names:
                # Some scenarios use invalid lock names, which the cluster rejects.
                with contextlib.suppress(RejectedError):
                    await self.until_free(name)

        await asyncio.gather(*(check_names() for _ in range(CONCURRENT_CHECKS)))

    async def clean_up(self) -> None:
        """Stops all processes and servers of this context, and unblocks the other drivers."""
        self.node_logs = self.cluster.log_tails()
        await self._barrier.leave()
        for client in self.clients:
            await client.clean_up()
        await self._servers.aclose()


@dataclass(frozen=True)
class Scenario:
    """A test that runs against every client."""

    title: str
    act: Callable[[Context], Awaitable[None]]
    #: The name of its cluster. Scenarios with the same fault share a cluster.
    cluster: str
    #: Whether it also runs against the in-memory fakes, which have no nodes, network or credentials.
    on_fake: bool
    #: Whether it also applies to the CLI, and not only to the libraries.
    on_command: bool
    #: The only languages to which it applies. If it is empty, there is no such restriction.
    languages: Sequence[str]

    def applies_to(self, driver: Driver) -> bool:
        """Returns whether this driver runs the scenario."""
        if self.languages:
            return driver.name.partition(":")[0] in self.languages
        return self.on_command or driver.is_library


#: The clusters without node faults: one in plaintext, and one with TLS and access control.
SHARED, SECURE = "shared", "certified"
#: No cluster. The scenario starts mock nodes, and checks the requests that a library sends to them.
MOCK = "mock"
#: A cluster of one node for each scenario and driver, which the scenario may change or replace.
PRIVATE = "private"
#: No real cluster. The scenario tests a feature of the in-memory fakes, and runs only with `--fake`.
FAKE = "fake"
#: The languages whose drivers implement the optional part of the line protocol, such as `call`.
WITH_CALLS = ("python", "go", "typescript")

SCENARIOS: list[Scenario] = []


def scenario(
    title: str, cluster: str = SHARED, *, on_fake: bool = True, on_command: bool = True, languages: Sequence[str] = ()
) -> Callable[[Callable[[Context], Awaitable[None]]], Callable[[Context], Awaitable[None]]]:
    """Registers a function as a scenario."""

    def add(act: Callable[[Context], Awaitable[None]]) -> Callable[[Context], Awaitable[None]]:
        is_on_fake, is_on_command = on_fake and cluster in (SHARED, FAKE), on_command and cluster != MOCK
        SCENARIOS.append(Scenario(title, act, cluster, is_on_fake, is_on_command, languages))
        return act

    return add
