"""Compares the throughput of `oarlock bench` with a JWT and with an access token, in alternating runs."""

import json
import statistics

import github
import lab

ROUNDS = 15


def main() -> None:
    with github.serving() as issuer, lab.running(audit_file="") as cluster:
        issuer.register(cluster)
        body = {"name": "shop", "rights": ["acquire", "inspect"]}
        access_token = cluster.request(cluster.admin, "POST", "/v1/tokens", body)[1]["access_token"]
        # GitHub's JWTs have about 30 claims.
        jwt = issuer.jwt(3_600, padding="x" * 600)

        def rate(token: str) -> float:
            output = cluster.cli("bench", "--duration", "2s", "--warmup", "300ms", "-o", "json", token=token).stdout
            return json.loads(output[output.index("{") :])["operations_per_s"]

        ratios = []
        for number in range(ROUNDS):
            order = [jwt, access_token] if number % 2 else [access_token, jwt]
            rates = {token: rate(token) for token in order}
            ratios.append(rates[jwt] / rates[access_token])
            print(f"access token {rates[access_token]:.0f}/s, JWT of {len(jwt)} bytes {rates[jwt]:.0f}/s")
        print(f"median ratio {statistics.median(ratios):.3f}, from {min(ratios):.3f} to {max(ratios):.3f}")


if __name__ == "__main__":
    main()
