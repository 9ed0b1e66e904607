"""Valid, invalid and rotated credentials, and their quotas."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

from testbed import in_thread

from ..client import LockOptions
from ..context import LONG, SECURE, WITH_CALLS, Context, scenario
from ..failure import expect
from ..issuer import trusted_issuer
from ..secure_cluster import EXPIRED, GOOD, SecureCluster


def _cluster(context: Context) -> SecureCluster:
    assert isinstance(context.cluster, SecureCluster), "these scenarios ask for it"
    return context.cluster


@scenario("an access token is revoked while its client holds a lock", cluster=SECURE)
async def revoked(context: Context) -> None:
    cluster, prefix = _cluster(context), context.name("team")
    token_id, text = await cluster.create_token(prefix)
    client = await context.client(CA=cluster.ca, ACCESS_TOKEN=text)
    other = await context.client(**cluster.certificate(GOOD))
    await client.lock(context.name("other"), options=LockOptions(LONG)).refused("forbidden")
    name = f"{prefix}/lock"
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    await cluster.revoke(token_id)
    await lock.next("lost")
    await client.lock(name, options=LockOptions(LONG)).refused("unauthenticated")
    await waiter.held()
    await waiter.release()


@scenario("a rate quota slows a client down", cluster=SECURE)
async def rate_quota(context: Context) -> None:
    cluster = _cluster(context)
    token = await cluster.create_limited_token(f"limited-{id(context)}", requests_per_second=2)
    # Each node applies the quota separately, so the client gets only one.
    client = await context.client(cluster.nodes[0].endpoint, CA=cluster.ca, ACCESS_TOKEN=token)
    waits = (0, 0, 600, 600, 600, 600)
    locks = [client.lock(context.name(str(n)), options=LockOptions(LONG, wait=wait)) for n, wait in enumerate(waits)]
    await asyncio.gather(*(lock.held() for lock in locks))
    await asyncio.gather(*(lock.release() for lock in locks))


@scenario("a rate quota slows every kind of request down", cluster=SECURE, languages=WITH_CALLS)
async def rate_quota_of_calls(context: Context) -> None:
    cluster = _cluster(context)
    token = await cluster.create_limited_token(f"limited-{id(context)}", requests_per_second=3)
    client = await context.client(cluster.nodes[0].endpoint, CA=cluster.ca, ACCESS_TOKEN=token, DRIVER_TIMEOUT="60")

    async def work(name: str) -> None:
        # The quota can delay the start of the watch, so cause events until it reports one.
        watch = asyncio.ensure_future(client.call("watch", name))
        while not watch.done():
            lock = client.lock(name, options=LockOptions(LONG, wait=60))
            await lock.held()
            expect("the result of `inspect`", (await client.inspect(name)).outcome, "sees")
            await lock.release()
        expect("the result of the watch", watch.result().kind, "returned")
        expect("the result of `once`", (await client.call("once", name)).outcome, "returned ran")

    await asyncio.gather(*(work(context.name(part)) for part in "abc"))


@scenario("a client certificate has expired, or is from an unknown CA", cluster=SECURE)
async def certificates(context: Context) -> None:
    cluster, name = _cluster(context), context.name()
    good = await context.client(**cluster.certificate(GOOD))
    lock = good.lock(name, options=LockOptions(LONG))
    await lock.held()
    await lock.release()
    foreign = await cluster.foreign(f"foreign-{id(context)}")
    for variables in (cluster.certificate(EXPIRED), foreign):
        client = await context.client(**variables)
        await client.lock(name, options=LockOptions(LONG, wait=600)).refused("certificate-refused")
    anonymous = await context.client(CA=cluster.ca)
    await anonymous.lock(name, options=LockOptions(LONG)).refused("unauthenticated")


async def _renew(
    context: Context, name: str, variables: Mapping[str, str], renew: Callable[[], Awaitable[None]]
) -> None:
    """Rotates the credentials of a holder and a waiter. Neither may be affected."""
    client, other = await context.client(**variables), await context.client(**variables)
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    await renew()
    await asyncio.sleep(2 * context.ttl)
    await lock.release()
    await waiter.held()
    await waiter.release()


def replace_file(path: str, text: str) -> None:
    """Replaces a file atomically, as a tool that rotates credentials does."""
    Path(f"{path}.new").write_text(text)
    Path(f"{path}.new").replace(path)


@scenario("an access token is rotated while one client holds and another waits", cluster=SECURE)
async def token_renewed(context: Context) -> None:
    cluster, prefix = _cluster(context), context.name("team")
    path = f"{cluster.directory}/token-{id(context)}"
    old_id, text = await cluster.create_token(prefix)
    replace_file(path, text)

    async def renew() -> None:
        _, text = await cluster.create_token(prefix)
        replace_file(path, text)
        await cluster.revoke(old_id)

    await _renew(context, f"{prefix}/lock", {"CA": cluster.ca, "TOKEN_FILE": path}, renew)


async def _rotate_certificate(context: Context, revoke: Callable[[str], Awaitable[None]]) -> None:
    cluster = _cluster(context)
    paths = {part: f"{cluster.directory}/{part}-{id(context)}" for part in ("CERT", "KEY")}

    async def install(name: str) -> None:
        created = await cluster.create_certificate(name)
        for part, path in paths.items():
            replace_file(path, await in_thread(Path(created[part]).read_text))

    async def renew() -> None:
        await install(f"new-{id(context)}")
        await revoke(f"old-{id(context)}")

    await install(f"old-{id(context)}")
    await _renew(context, context.name(), {"CA": cluster.ca, **paths}, renew)


@scenario("a client certificate is rotated and revoked while one client holds and another waits", cluster=SECURE)
async def certificate_renewed(context: Context) -> None:
    # The nodes close the connections, and reject new ones with a TLS alert, as they do after an expiry.
    await _rotate_certificate(context, _cluster(context).revoke_certificate)


@scenario("a client certificate is rotated, and the old name loses its permissions", cluster=SECURE)
async def certificate_renamed(context: Context) -> None:
    # The handshake still succeeds, and the nodes respond with 401.
    await _rotate_certificate(context, lambda name: _cluster(context).revoke(f"cert-{name}"))


@scenario("a JWT has a rejected claim that reads like the message of an expiry", cluster=SECURE)
async def jwt_rejected(context: Context) -> None:
    async with trusted_issuer(_cluster(context)) as issuer:
        issuer.subject = "the JWT has expired, and its keys are being fetched"
        client = await context.job_client(issuer.job_variables())
        await client.lock(context.name(), options=LockOptions(LONG)).refused("unauthenticated")


@scenario("the issuer retires the key of a client's JWT", cluster=SECURE, on_command=False)
async def jwt_key_retired(context: Context) -> None:
    async with trusted_issuer(_cluster(context)) as issuer:
        client = await context.job_client(issuer.job_variables())
        before = client.lock(context.name("before"), options=LockOptions(LONG))
        await before.held()
        await issuer.rotate()
        await issuer.register()
        after = client.lock(context.name("after"), options=LockOptions(LONG, wait=60))
        await after.held()
        await asyncio.gather(before.release(), after.release())


@scenario("a client starts while the cluster cannot fetch the key of its JWT", cluster=SECURE)
async def jwt_key_pending(context: Context) -> None:
    async with trusted_issuer(_cluster(context)) as issuer:
        issuer.are_keys_down = True
        await issuer.rotate()
        # A node waits for the key only if the JWT is newer than its last fetch, but the issuer backdates JWTs.
        issuer.job_claims["iat"] = int(time.time())
        client = await context.job_client(issuer.job_variables())
        lock = client.lock(context.name(), options=LockOptions(LONG, wait=600))
        await issuer.failed_fetch.wait()
        issuer.are_keys_down = False
        await lock.held()
        await lock.release()
