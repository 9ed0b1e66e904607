"""Measures the time from a request to oarlock until the API server enforces it."""

import json
import statistics
import time
import urllib.request
from collections.abc import Callable

import shop
from plane import DIRECT

ROUNDS = 31
TARGET_MS = 200


class Latency(shop.ShopTest):
    def request(self, method: str, path: str, body: dict | None = None) -> dict:
        url = f"http://127.0.0.1:{shop.API_PORTS[1]}/v1/{path}"
        headers = {
            "Authorization": f"Bearer {self.oarlock.admin_file.read_text().strip()}"
        }
        data = json.dumps(body).encode() if body else None
        with DIRECT.open(
            urllib.request.Request(url, data, headers, method=method)
        ) as it:
            return json.load(it)

    def test_median_latency_meets_target(self) -> None:
        self.start_gate()
        self.start_gate()
        times_ms: dict[str, list[float]] = {"freeze": [], "override": [], "thaw": []}
        # The part of each time that passes without the gate: oarlock's response, and one dry run.
        times_ms["baseline"] = []

        def measure(
            name: str, send: Callable[[], dict], is_enforced: Callable[[dict], object]
        ) -> dict:
            started_at = time.monotonic()
            response = send()
            is_done = is_enforced(response)
            times_ms["baseline"].append(1000 * (time.monotonic() - started_at))
            while not is_done:
                is_done = is_enforced(response)
                self.assertLess(
                    time.monotonic() - started_at, 60, f"no {name} was enforced"
                )
            times_ms[name].append(1000 * (time.monotonic() - started_at))
            return response

        freeze = {"name": "prod/", "owner": "anna", "for_ms": 600_000}
        override = {"owner": "anna", "ttl_ms": 600_000, "override": "urgent"}
        for _ in range(ROUNDS):
            measure(
                "freeze",
                lambda: self.request("POST", "freezes", freeze),
                lambda _: self.rejection(),
            )
            lease = measure(
                "override",
                lambda: self.request("POST", "locks/prod/shop", override),
                lambda granted: not self.rejection(str(granted["token"])),
            )
            self.request("DELETE", f"leases/{lease['lease_id']}")
            measure(
                "thaw",
                lambda: self.request(
                    "POST", "freezes/lift", {"name": "prod/", "reason": "done"}
                ),
                lambda _: not self.rejection(),
            )
        for name, times in times_ms.items():
            print(
                f"\n{name}: median {statistics.median(times):.0f} ms, maximum {max(times):.0f} ms",
                end="",
            )
        print(flush=True)
        self.assertLess(statistics.median(times_ms["freeze"]), TARGET_MS)
