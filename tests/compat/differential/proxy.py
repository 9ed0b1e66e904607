"""An HTTP proxy on loopback, which records the requests for one node."""

import http.client
import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from messages import Fields
from testbed import HOST, TIMEOUT_S, Cluster, reserve_port

#: The request headers that have a meaning in the API. Without `Upgrade`, a client cannot switch to
#: a multiplexed connection.
FORWARDED_HEADERS = ("accept", "authorization", "idempotency-key")


class RecordingProxy(ThreadingHTTPServer):
    """Forwards to the first node of a cluster, until that cluster is closed."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__((HOST, reserve_port(cluster.cleanup)), _Handler)
        self.endpoint = f"{HOST}:{self.server_port}"
        self.node_port = cluster.nodes[0].port
        #: The requests in the order of their arrival.
        self.requests: list[Fields] = []

        threading.Thread(target=self.serve_forever, daemon=True).start()
        cluster.cleanup.callback(self.server_close)
        cluster.cleanup.callback(self.shutdown)

    def handle_error(self, _request: object, _address: object) -> None:
        """Ignores that a client has closed its connection."""


class _Handler(BaseHTTPRequestHandler):
    server: RecordingProxy
    # The CLI sends some requests only on a connection that has just passed a health check.
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def _forward(self) -> None:
        content = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name: self.headers[name] for name in FORWARDED_HEADERS if name in self.headers}
        url = urlsplit(self.path)
        body = json.loads(content) if content else None
        request = {"method": self.command, "path": url.path, "query": dict(parse_qsl(url.query)), "body": body}
        self.server.requests.append(request | {"headers": headers})

        with closing(http.client.HTTPConnection(HOST, self.server.node_port, timeout=TIMEOUT_S)) as connection:
            connection.request(self.command, self.path, content, headers)
            response = connection.getresponse()
            self.send_response(response.status)
            self.send_header("content-type", response.headers.get("content-type", "text/plain"))
            self.send_header("transfer-encoding", "chunked")
            self.end_headers()
            while data := response.read1():
                self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))
            self.wfile.write(b"0\r\n\r\n")

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _forward

    def log_message(self, _format: str, *_arguments: object) -> None:
        """Logs nothing."""
