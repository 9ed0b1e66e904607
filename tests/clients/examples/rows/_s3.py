"""A real S3 server for `fenced-write`, and a proxy that delays or alters its requests."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from harness.sources import ROOT, block, replace
from testbed import reserve_port

FENCED_WRITE = ROOT / "clients/shell/fenced-write"
SECRET_KEY = "secret-of-the-bucket"
#: The limit of every wait, in seconds. It allows for a very slow machine.
TIMEOUT_S = 120

ENCRYPTION = """<ServerSideEncryptionConfiguration><Rule><ApplyServerSideEncryptionByDefault>
<SSEAlgorithm>aws:kms</SSEAlgorithm><KMSMasterKeyID>trial</KMSMasterKeyID>
</ApplyServerSideEncryptionByDefault></Rule></ServerSideEncryptionConfiguration>"""
#: Admits unsigned requests, which a proxy can alter, with only the permissions that the guide lists.
PUBLIC_POLICY = {
    "Version": "2012-10-17",
    "Statement": [
        {"Effect": "Allow", "Principal": "*", "Action": action, "Resource": f"arn:aws:s3:::{resource}"}
        for action, resource in [
            ("s3:GetObject", "public/*"),
            ("s3:PutObject", "public/*"),
            ("s3:ListBucket", "public"),
        ]
    ],
}


class Store:
    """MinIO with the buckets `plain`, `encrypted` (SSE-KMS) and `public`."""

    def __init__(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.port = reserve_port(cleanup)
        self.url = f"http://127.0.0.1:{self.port}"
        self.curlrc = replace(
            block("docs/guides/fencing.md#Object stores", "aws-sigv4"), "ACCESS_KEY:SECRET_KEY", f"trial:{SECRET_KEY}"
        )
        directory.mkdir()
        (directory / ".curlrc").write_text(self.curlrc)
        #: The environment of a client with credentials.
        self.variables = {"HOME": str(directory), "PATH": os.environ["PATH"]}

        self._start(directory, cleanup)
        for bucket in ("plain", "encrypted", "public"):
            # The server listens before it is ready, and responds with 503 until then.
            self.curl(
                bucket, "--request", "PUT", "--retry", str(TIMEOUT_S), "--retry-delay", "1", "--retry-connrefused"
            )
        self.encrypt("encrypted")
        self.curl("public?policy=", "--request", "PUT", "--data", json.dumps(PUBLIC_POLICY))

    def _start(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        settings = {
            "MINIO_ROOT_USER": "trial",
            "MINIO_ROOT_PASSWORD": SECRET_KEY,
            "MINIO_KMS_SECRET_KEY": f"trial:{base64.b64encode(os.urandom(32)).decode()}",
            "MINIO_BROWSER": "off",
            "MINIO_CALLHOME_ENABLE": "off",
            "MINIO_UPDATE": "off",
        }
        command = ["minio", "server", "--quiet", "--address", f"127.0.0.1:{self.port}", str(directory / "data")]
        server = cleanup.enter_context(subprocess.Popen(command, env=self.variables | settings))
        cleanup.callback(server.kill)

    def encrypt(self, bucket: str) -> None:
        """Makes SSE-KMS the default encryption of a bucket."""
        self.curl(f"{bucket}?encryption=", "--request", "PUT", "--data", ENCRYPTION)

    def curl(self, path: str, *options: str) -> str:
        """Sends a signed request that must succeed, and returns the response."""
        command = ["curl", "--silent", "--show-error", "--fail", *options, f"{self.url}/{path}"]
        result = subprocess.run(command, env=self.variables, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise OSError(f"the request for {path} failed: {result.stderr}")
        return result.stdout

    def fenced_write(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs the script with credentials."""
        command = [str(FENCED_WRITE), *arguments]
        return subprocess.run(command, env=self.variables, capture_output=True, text=True, timeout=TIMEOUT_S)

    @contextlib.contextmanager
    def proxy(self, before_put: Callable[[dict[str, str]], None]) -> Iterator[str]:
        """Yields the URL of a proxy. `before_put` may block, or change the headers, whose names are in lower case."""
        port = self.port

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def forward(self) -> None:
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                headers = {name.lower(): value for name, value in self.headers.items()}
                if self.command == "PUT":
                    before_put(headers)
                with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
                    connection.request(self.command, self.path, body, headers)
                    response = connection.getresponse()
                    self.send_response_only(response.status)
                    for name, value in response.getheaders():
                        self.send_header(name, value)
                    self.end_headers()
                    self.wfile.write(response.read())

            do_GET = do_HEAD = do_PUT = forward  # noqa: N815

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=(0.05,)).start()
            try:
                yield f"http://127.0.0.1:{server.server_port}"
            finally:
                server.shutdown()

    @contextlib.contextmanager
    def paused_write(self, path: str, token: int, text: str) -> Iterator[subprocess.Popen[bytes]]:
        """Starts a write of an existing object, and holds back its PUT until the end of the block.

        After the block, the process has exited.
        """
        etag = self.curl(path, "--head", "--output", os.devnull, "--write-out", "%header{etag}")
        arrived, resume = threading.Event(), threading.Event()

        def hold_back(headers: dict[str, str]) -> None:
            if headers.get("if-match") == etag:
                arrived.set()
                resume.wait()

        with self.proxy(hold_back) as url:
            command = [str(FENCED_WRITE), f"{url}/{path}", str(token), "--", "printf", text]
            with subprocess.Popen(command, env=self.variables, stderr=subprocess.DEVNULL) as writer:
                try:
                    if not arrived.wait(TIMEOUT_S):
                        raise TimeoutError(f"the writer sent no PUT, and its status is {writer.poll()}")
                    yield writer
                finally:
                    resume.set()
