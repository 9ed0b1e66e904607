"""Compares the throughput of `oarlock bench` with a JWT and with an access token, in alternating runs.

The speed of a shared host changes within seconds, so many short runs give a more precise ratio than a few long ones.
"""

import json
import math
import statistics

import github
import lab

ROUNDS = 80


def main() -> None:
    with github.serving() as issuer, lab.running(audit_file="", worker_threads=1) as cluster:
        issuer.register(cluster)
        body = {"name": "shop", "rights": ["acquire", "inspect"]}
        access_token = cluster.request(cluster.admin, "POST", "/v1/tokens", body)[1]["access_token"]
        # GitHub's JWTs have about 30 claims.
        jwt = issuer.jwt(3_600, padding="x" * 600)

        def rate(token: str) -> float:
            output = cluster.cli("bench", "--duration", "500ms", "--warmup", "200ms", "-o", "json", token=token).stdout
            return json.loads(output[output.index("{") :])["operations_per_s"]

        ratios = []
        for number in range(ROUNDS):
            order = [jwt, access_token] if number % 2 else [access_token, jwt]
            rates = {token: rate(token) for token in order}
            ratios.append(rates[jwt] / rates[access_token])
            print(f"access token {rates[access_token]:.0f}/s, JWT of {len(jwt)} bytes {rates[jwt]:.0f}/s")
        logs = [math.log(it) for it in ratios]
        mean, margin = statistics.mean(logs), 2 * statistics.stdev(logs) / math.sqrt(ROUNDS)
        low, high = math.exp(mean - margin), math.exp(mean + margin)
        print(f"geometric mean of the ratios {math.exp(mean):.3f}, 95 % confidence interval {low:.3f} to {high:.3f}")


if __name__ == "__main__":
    main()
