"""Measures the time from a request to oarlock until the API server enforces it."""

import json
import os
import re
import statistics
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import shop
from plane import DIRECT, SERVER, TOKEN, api
from testbed import eventually

ROUNDS = 31
TARGET_MS = 200

NAMES = [f"n{number}" for number in range(int(os.environ.get("NAMESPACES", "1000")))]
SCALE_TARGET_S = 10
# The limit in the manifests.
MEMORY_MAX_MIB = 256
POLL_INTERVAL_S = 5
# Longer than the interval at which the gate rewrites `oarlock/checked-at`.
IDLE_S = 45


class Benchmark(shop.ShopTest):
    def request(self, method: str, path: str, body: dict | None = None) -> dict:
        node = self.oarlock.node(1)
        return node.request(method, f"/v1/{path}", body).expect_success()


class Latency(Benchmark):
    def test_median_latency_meets_target(self) -> None:
        self.start_gate()
        self.start_gate()
        times_ms: dict[str, list[float]] = {"freeze": [], "override": [], "thaw": []}
        # The part of each time that passes without the gate: oarlock's response, and one dry run.
        times_ms["baseline"] = []

        def measure(name: str, send: Callable[[], dict], is_enforced: Callable[[dict], object]) -> dict:
            started_at = time.monotonic()
            response = send()
            is_done = is_enforced(response)
            times_ms["baseline"].append(1000 * (time.monotonic() - started_at))
            while not is_done:
                is_done = is_enforced(response)
                self.assertLess(time.monotonic() - started_at, 60, f"no {name} was enforced")
            times_ms[name].append(1000 * (time.monotonic() - started_at))
            return response

        freeze = {"name": "prod/", "owner": "anna", "for_ms": 600_000}
        override = {"owner": "anna", "ttl_ms": 600_000, "override": "urgent"}
        for _ in range(ROUNDS):
            measure("freeze", lambda: self.request("POST", "freezes", freeze), lambda _: self.rejection())
            lease = measure(
                "override",
                lambda: self.request("POST", "locks/prod/shop", override),
                lambda granted: not self.rejection(str(granted["token"])),
            )
            self.request("DELETE", f"leases/{lease['lease_id']}")
            measure(
                "thaw",
                lambda: self.request("POST", "freezes/lift", {"name": "prod/", "reason": "done"}),
                lambda _: not self.rejection(),
            )
        for name, times in times_ms.items():
            print(f"\n{name}: median {statistics.median(times):.0f} ms, maximum {max(times):.0f} ms", end="")
        print(flush=True)
        self.assertLess(statistics.median(times_ms["freeze"]), TARGET_MS)


def connections(ports: list[int]) -> set[frozenset[str]]:
    """Returns the connections to these ports.

    That includes those which were closed in the last minute, and are in the state TIME_WAIT.
    """
    suffixes = tuple(f":{port:04X}" for port in ports)
    rows = Path("/proc/net/tcp").read_text().splitlines()[1:]
    pairs = {frozenset(row.split()[1:3]) for row in rows}
    return {pair for pair in pairs if any(end.endswith(suffixes) for end in pair)}


def peak_memory_mib(gate: shop.Gate) -> int:
    status = Path(f"/proc/{gate.process.pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s+(\d+)", status)[0]) // 1024


class Scale(Benchmark):
    def create_namespaces(self) -> None:
        for name in NAMES:
            api("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        for target, path in [
            ("clusterrole/oarlock-gate", "/rules/0/resourceNames"),
            (
                "validatingadmissionpolicybinding/oarlock-freeze-by-name",
                "/spec/matchResources/namespaceSelector/matchExpressions/0/values",
            ),
        ]:
            patch = [{"op": "replace", "path": path, "value": ["shop", *NAMES]}]
            (self.directory / "patch.json").write_text(json.dumps(patch))
            self.shell(f"kubectl patch {target} --type json --patch-file patch.json")
        accounts = f"/api/v1/namespaces/{NAMES[-1]}/serviceaccounts/default"
        eventually("the controllers have caught up", lambda: api("GET", accounts))

    def wait_for_metric(self, gates: list[shop.Gate], name: str, value: int) -> None:
        pattern = re.compile(rf"^oarlock_gate_{name}{{.*}} {value}$", re.MULTILINE)
        eventually(
            f"{name} is {value} for all namespaces",
            lambda: all(len(pattern.findall(gate.request("/metrics")[1])) == len(NAMES) for gate in gates),
        )

    def measure_freeze_s(self, freeze: dict) -> float:
        """Creates a freeze, and returns the time until all namespaces have its annotation."""
        version = api("GET", "/api/v1/namespaces?limit=1")["metadata"]["resourceVersion"]
        watch = urllib.request.Request(
            f"{SERVER}/api/v1/namespaces?watch=true&resourceVersion={version}&timeoutSeconds=120",
            headers={"Authorization": f"Bearer {TOKEN}"},
        )
        remaining = set(NAMES)
        with DIRECT.open(watch) as events:
            started_at = time.monotonic()
            self.request("POST", "freezes", freeze)
            for line in events:
                metadata = json.loads(line)["object"]["metadata"]
                if "oarlock/frozen" in metadata.get("annotations", {}):
                    remaining.discard(metadata["name"])
                if not remaining:
                    return time.monotonic() - started_at
        raise AssertionError(f"{len(remaining)} namespaces are not frozen")

    def measure_rounds(self, gates: list[shop.Gate]) -> list[float]:
        """Returns the times of freezes that start at different points of the poll interval."""
        freeze = {"name": "prod/", "owner": "anna", "for_ms": 600_000}
        times_s = []
        for offset_s in range(0, POLL_INTERVAL_S, 2):
            time.sleep(POLL_INTERVAL_S + offset_s)
            times_s.append(self.measure_freeze_s(freeze))
            self.wait_for_metric(gates, "frozen", 1)
            self.request("POST", "freezes/lift", {"name": "prod/", "reason": "done"})
            self.wait_for_metric(gates, "frozen", 0)
        shown = ", ".join(f"{time_s:.1f} s" for time_s in times_s)
        load = os.getloadavg()[0]
        print(f"\nfreeze, {len(gates)} replicas: {shown} (load {load:.1f})", flush=True)
        return times_s

    def test_many_namespaces_meet_targets(self) -> None:
        self.create_namespaces()
        gates: list[shop.Gate] = []
        times_s: list[float] = []
        for _ in range(2):
            gates.append(self.start_gate(*(f"{name}=prod/{name}" for name in NAMES)))
            self.wait_for_metric(gates, "frozen", 0)
            self.wait_for_metric(gates, "protected", 1)
            times_s += self.measure_rounds(gates)

        time.sleep(POLL_INTERVAL_S)
        nodes = [node.port for node in self.oarlock.nodes]
        servers = {"Kubernetes": [6443], "oarlock": nodes}
        before = {server: connections(ports) for server, ports in servers.items()}
        time.sleep(IDLE_S)
        opened = {server: len(connections(ports) - before[server]) for server, ports in servers.items()}
        memory_mib = max(map(peak_memory_mib, gates))
        print(f"new connections in {IDLE_S} s without an event: {opened}")
        print(f"peak memory of a gate: {memory_mib} MiB", flush=True)
        self.assertEqual(opened, dict.fromkeys(servers, 0))
        self.assertLess(memory_mib, MEMORY_MAX_MIB)
        self.assertLess(max(times_s), SCALE_TARGET_S)
