"""Compares the throughput of `oarlock bench` with a JWT and with an access token.

The two rates differ by a few percent, but the speed of a shared host varies by more than that from one
second to the next. Each round therefore starts one benchmark per token and lets only one run at a time,
switching between them with SIGSTOP and SIGCONT, so that both see the same host conditions.

This can understate the difference: a node may do background work for one benchmark, such as writing the
state store, during a time slice of the other.
"""

import itertools
import json
import math
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "support"))

import lab
from testbed import TIMEOUT_S
from testbed.issuer import Issuer

#: On a shared host, this many rounds give a 95 % confidence interval of about 1.3 percentage points each way.
ROUNDS = 30
ROUND_S = 10
#: Requests in flight continue when a benchmark is paused. A long slice makes their share small.
SLICE_S = 0.1


def measure(cluster: lab.Cluster, tokens: list[str]) -> dict[str, float]:
    """Runs one round with two tokens. Returns the operations per second of each, excluding the time paused."""
    command = [lab.PROGRAM, "bench", "--duration", f"{ROUND_S}s", "--warmup", "1s", "-o", "json"]
    environments = [cluster.environment(OARLOCK_ACCESS_TOKEN=token) for token in tokens]
    benchmarks = [
        subprocess.Popen(command, env=it, stdout=subprocess.PIPE, stderr=subprocess.PIPE) for it in environments
    ]
    try:
        deadline = time.monotonic() + ROUND_S + TIMEOUT_S
        for paused, running in itertools.cycle([benchmarks, benchmarks[::-1]]):
            if all(it.poll() is not None for it in benchmarks):
                break
            assert time.monotonic() < deadline, "a benchmark has not finished"
            paused.send_signal(signal.SIGSTOP)
            running.send_signal(signal.SIGCONT)
            time.sleep(SLICE_S)
    finally:
        for benchmark in benchmarks:
            benchmark.kill()
    rates = {}
    for token, benchmark in zip(tokens, benchmarks, strict=True):
        report, errors = benchmark.communicate()
        assert benchmark.returncode == 0, errors
        # The benchmark was paused for half of the time.
        rates[token] = 2 * json.loads(report)["operations_per_s"]
    return rates


def main() -> None:
    with Issuer() as issuer, lab.running(audit_file="", worker_threads=1) as cluster:
        issuer.add_to(cluster)
        body = {"name": "shop", "rights": ["acquire", "inspect"]}
        access_token = cluster.request(cluster.admin_token, "POST", "/v1/tokens", body)[1]["access_token"]
        # GitHub's JWTs have about 30 claims.
        jwt = issuer.jwt(3_600, padding="x" * 600)
        ratios = []
        for number in range(ROUNDS):
            # Alternate the order, so that neither token always gets the first slice.
            rates = measure(cluster, [jwt, access_token] if number % 2 else [access_token, jwt])
            ratios.append(rates[jwt] / rates[access_token])
            print(f"access token {rates[access_token]:.0f}/s, JWT of {len(jwt)} bytes {rates[jwt]:.0f}/s")
        logs = [math.log(it) for it in ratios]
        mean, margin = statistics.mean(logs), 2 * statistics.stdev(logs) / math.sqrt(ROUNDS)
        low, high = math.exp(mean - margin), math.exp(mean + margin)
        print(f"geometric mean of the ratios {math.exp(mean):.3f}, 95 % confidence interval {low:.3f} to {high:.3f}")


if __name__ == "__main__":
    main()
