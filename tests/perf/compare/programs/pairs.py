"""Measures the pairs of one Python library. `../libraries.py` describes the job and the output.

The first argument is `threads` or `asyncio`. A library is imported only if it is measured, because
redis-py may be missing.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager

TTL_S = WAIT_S = 60

#: Runs one worker for each lock name until a time of the monotonic clock, and returns the number of pairs.
Workload = Callable[[list[str], float], int]


def connect(system: str, address: str) -> Callable[[str], AbstractContextManager[object, bool | None]]:
    """Returns a function that creates a lock of the synchronous API."""
    if system == "oarlock":
        import oarlock

        client = oarlock.Client([address])
        return lambda name: client.lock(name, ttl=TTL_S, wait=WAIT_S)

    import redis

    peer = redis.Redis.from_url(f"redis://{address}", socket_timeout=WAIT_S)
    return lambda name: peer.lock(name, timeout=TTL_S, blocking_timeout=WAIT_S)


def connect_async(
    system: str, address: str, ttl_s: float
) -> Callable[[str], AbstractAsyncContextManager[object, bool | None]]:
    """Returns a function that creates a lock of the asynchronous API."""
    if system == "oarlock":
        import oarlock

        client = oarlock.AsyncClient([address])
        return lambda name: client.lock(name, ttl=ttl_s, wait=WAIT_S)

    import redis.asyncio

    peer = redis.asyncio.Redis.from_url(f"redis://{address}", socket_timeout=WAIT_S)
    return lambda name: peer.lock(name, timeout=TTL_S, blocking_timeout=WAIT_S)


def in_threads(system: str, address: str) -> Workload:
    new_lock = connect(system, address)

    def work(name: str, deadline: float) -> int:
        pairs = 0
        while pairs == 0 or time.monotonic() < deadline:
            with new_lock(name):
                pairs += 1
        return pairs

    def run(names: list[str], deadline: float) -> int:
        with ThreadPoolExecutor(len(names)) as threads:
            return sum(threads.map(lambda name: work(name, deadline), names))

    return run


def in_tasks(system: str, address: str, ttl_s: float, hold_s: float) -> Workload:
    new_lock = connect_async(system, address, ttl_s)
    # The connections of the warm-up belong to this loop, so the measurement must use it too.
    loop = asyncio.new_event_loop()

    async def work(name: str, deadline: float) -> int:
        pairs = 0
        while pairs == 0 or time.monotonic() < deadline:
            async with new_lock(name):
                if hold_s:
                    await asyncio.sleep(hold_s)
                pairs += 1
        return pairs

    async def run(names: list[str], deadline: float) -> int:
        return sum(await asyncio.gather(*(work(name, deadline) for name in names)))

    return lambda names, deadline: loop.run_until_complete(run(names, deadline))


def main() -> None:
    style, job = sys.argv[1], json.loads(sys.argv[2])
    if style == "threads":
        run = in_threads(job["system"], job["address"])
    else:
        run = in_tasks(job["system"], job["address"], job.get("ttl_s", TTL_S), job.get("hold_s", 0))
    names = [f"{job.get('prefix', '')}python-{style}/{worker}" for worker in range(job["workers"])]
    run(names, time.monotonic() + job["warmup_ms"] / 1000)

    started_at, cpu_before_s = time.monotonic(), time.process_time()
    pairs = run(names, started_at + job["duration_ms"] / 1000)
    elapsed_s, cpu_s = time.monotonic() - started_at, time.process_time() - cpu_before_s
    print(json.dumps({"per_s": pairs / elapsed_s, "client_cpu_us": cpu_s * 1e6 / pairs}))


if __name__ == "__main__":
    main()
