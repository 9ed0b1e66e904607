#!/usr/bin/env python3
"""Runs a mixed workload on a local cluster, so that an instrumented binary records its profile.

Usage: cluster/package/train.py PROGRAM

The compiler optimizes code for size if the profile never reaches it, so the workload covers the paths
on which throughput matters. It omits TLS, whose ciphers are written in assembly. Every part has a fixed
number of operations, which keeps their proportions the same on any machine.
"""

import base64
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

#: The nodes use this port and the 22 above it.
PORT_BASE = int(os.environ.get("TRAINING_PORT_BASE", "17400"))
PORTS = [PORT_BASE, PORT_BASE + 10, PORT_BASE + 20]
TIMEOUT_S = 300
#: The number of requests that are sent together on one connection.
BATCH = 64
RELEASE_SCRIPT = "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end"
BENCHMARKS = [
    "--clients 64 --leader-only --operations 60000",
    "--clients 256 --operations 40000",
    "--clients 1 --leader-only --operations 1000",
    "--workload contended --clients 64 --operations 3000",
    "--workload renew --operations 40000",
    "--workload renew-sessions --operations 5000",
    "--workload mixed --operations 20000",
    "--workload names --operations 20000",
]


def run(program: str, arguments: str, token: str = "", directory: str | None = None) -> str:
    """Runs a command against the cluster, and returns its output."""
    command = [program, *arguments.split(), "--endpoint", ",".join(f"127.0.0.1:{port}" for port in PORTS)]
    environment = {"LLVM_PROFILE_FILE": os.devnull, "OARLOCK_ACCESS_TOKEN": token}
    return subprocess.check_output(command, env=environment, cwd=directory, text=True, timeout=TIMEOUT_S)


@contextlib.contextmanager
def cluster(program: str) -> Iterator[None]:
    """Runs three nodes. They write their profiles when they shut down."""
    for port in PORTS:
        # The load must never reach another cluster.
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as error:
            sys.exit(f"cannot use port {port}: {error.strerror}; set TRAINING_PORT_BASE to another port")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OARLOCK_")}
    command = [program, "dev", "--port-base", str(PORT_BASE)]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as nodes:
        try:
            deadline = time.monotonic() + TIMEOUT_S
            for port in PORTS:
                while not is_ready(port):
                    if nodes.poll() is not None or time.monotonic() > deadline:
                        sys.exit("the training cluster did not start")
                    time.sleep(0.1)
            yield
        finally:
            nodes.send_signal(signal.SIGINT)
            nodes.communicate()


def is_ready(port: int) -> bool:
    """Whether the node on this port serves requests."""
    with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        connection.sendall(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\n\r\n")
        return connection.recv(1024).startswith(b"HTTP/1.1 200")
    return False


def exchange(connection: socket.socket, requests: list[str], success: bytes) -> list[bytes]:
    """Sends the requests together, and returns what the pattern `success` captures in each response."""
    connection.sendall("".join(requests).encode())
    received = b""
    while len(found := re.findall(success, received)) < len(requests):
        if not (chunk := connection.recv(1 << 16)):
            sys.exit(f"a node closed the training connection after {received[-300:]!r}")
        received += chunk
    return found


def train_shared_connection(port: int, rounds: int) -> None:
    """Acquires and releases locks as the tasks of a Rust client do."""

    def acquire(task: int) -> str:
        request_id = uuid.UUID(int=time.time_ns() << 64 | task)
        fields = {"owner": f"task-{task}", "ttl_ms": 30_000, "wait_ms": 1_000, "request_id": str(request_id)}
        # The leases of the CLI and of workloads with a JWT have metadata.
        metadata = {"metadata": {"job": f"https://ci.example.com/{task}"}} if task % 4 == 0 else {}
        body = json.dumps(fields | metadata)
        head = f"POST /v1/locks/shared/{task} HTTP/1.1\r\noarlock-call: {task}\r\ncontent-length: {len(body)}"
        return f"{head}\r\n\r\n{body}"

    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        upgrade = "GET /v1/calls HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\r\n"
        exchange(connection, [upgrade], rb"101 Switching")
        for _ in range(rounds):
            leases = exchange(connection, list(map(acquire, range(BATCH))), rb'"lease_id":"(\w{32})"')
            releases = [f"DELETE /v1/leases/{lease.decode()} HTTP/1.1\r\n\r\n" for lease in leases]
            exchange(connection, releases, rb'"released":true')


def train_redis(port: int, rounds: int) -> None:
    """Acquires and releases locks as a Redis client does."""

    def command(*words: str) -> str:
        return f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words)

    keys = [f"lock:{number}" for number in range(BATCH)]
    with socket.create_connection(("127.0.0.1", port + 2), TIMEOUT_S) as connection:
        for _ in range(rounds):
            exchange(connection, [command("SET", key, "mine", "NX", "PX", "30000") for key in keys], rb"\+OK\r\n")
            exchange(connection, [command("EVAL", RELEASE_SCRIPT, "1", key, "mine") for key in keys], rb":1\r\n")


def register_jwt(program: str, admin_token: str) -> str:
    """Adds an issuer and a credential, and returns a JWT for it that has the size of GitHub's."""

    def encode(raw: bytes) -> str:
        return base64.urlsafe_b64encode(raw).decode().rstrip("=")

    url = "https://issuer.invalid"
    origin = {"sub": "repo:acme/shop:environment:production", "run_id": "12345678901", "run_attempt": "1"}
    claims = {"iss": url, "aud": "training", "exp": int(time.time()) + 3_600, "padding": "x" * 800, **origin}
    message = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "1"}, claims])
    with tempfile.TemporaryDirectory() as directory:

        def openssl(arguments: str, stdin: str = "") -> bytes:
            return subprocess.check_output(["openssl", *arguments.split()], input=stdin.encode(), cwd=directory)

        openssl("genrsa -out key 2048")
        modulus = bytes.fromhex(openssl("rsa -in key -noout -modulus").decode().removeprefix("Modulus="))
        key = {"kid": "1", "kty": "RSA", "n": encode(modulus), "e": "AQAB"}
        Path(directory, "keys.json").write_text(json.dumps({"keys": [key]}))
        run(program, f"issuers add ci --url {url} --keys keys.json", admin_token, directory)
        conditions = "--issuer ci --audience training --claim sub=repo:acme/*"
        run(program, f"tokens create job {conditions} --permission acquire --permission inspect", admin_token)
        return f"{message}.{encode(openssl('dgst -sha256 -sign key', message))}"


def main(program: str) -> None:
    """Runs all parts of the workload, first without and then with access control."""
    with cluster(program):
        for arguments in BENCHMARKS:
            run(program, f"bench {arguments}")
        for port in PORTS:
            train_shared_connection(port, rounds=600)
            train_redis(port, rounds=150)
        token = run(program, "tokens init").strip()
        run(program, "bench --workload mixed --operations 30000", token)
        run(program, "bench --operations 30000", register_jwt(program, token))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(os.path.abspath(sys.argv[1]))
