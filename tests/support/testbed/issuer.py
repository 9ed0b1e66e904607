"""A stand-in for GitHub's OpenID provider and token service. OpenSSL signs its JWTs."""

import base64
import contextlib
import http.server
import json
import ssl
import subprocess
import tempfile
import threading
import time
import urllib.parse
import uuid
from pathlib import Path
from typing import Self

from .cluster import Cluster
from .ports import HOST

AUDIENCE = "oarlock:locks/shop"
SUBJECT = "repo:acme/shop:environment:production"
#: Nodes accept a JWT for this long after `exp`.
CLOCK_SKEW_S = 60


def encode(part: bytes | dict[str, object]) -> str:
    raw = part if isinstance(part, bytes) else json.dumps(part).encode()
    return base64.urlsafe_b64encode(raw).decode().rstrip("=")


def openssl(arguments: str, directory: Path, stdin: bytes = b"") -> bytes:
    command = ["openssl", *arguments.split()]
    return subprocess.run(command, cwd=directory, input=stdin, capture_output=True, check=True).stdout


class Key:
    """An RSA key."""

    def __init__(self, directory: Path, kid: str = "") -> None:
        self.file = str(uuid.uuid4())
        self.kid = kid or self.file
        self.directory = directory
        openssl(f"genrsa -out {self.file} 2048", directory)
        self.public_pem = openssl(f"rsa -in {self.file} -pubout", directory)
        modulus = openssl(f"rsa -in {self.file} -noout -modulus", directory).decode().partition("=")[2]
        self.entry = {"kid": self.kid, "kty": "RSA", "use": "sig", "n": encode(bytes.fromhex(modulus)), "e": "AQAB"}

    def sign(self, claims: dict[str, object], kid: str = "") -> str:
        message = f"{encode({'typ': 'JWT', 'alg': 'RS256', 'kid': kid or self.kid})}.{encode(claims)}"
        return f"{message}.{encode(openssl(f'dgst -sha256 -sign {self.file}', self.directory, message.encode()))}"


class Issuer:
    """Serves discovery, the keys and JWTs over HTTPS, until the end of a `with` block."""

    def __init__(self) -> None:
        self._cleanup = contextlib.ExitStack()
        self.directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        self.ca = self.directory / "ca.pem"
        self.key = Key(self.directory)
        self.audience = AUDIENCE
        self.subject = SUBJECT
        self.is_down = False
        #: Whether only discovery and the keys are down, while the token service works.
        self.are_keys_down = False
        self.discoveries = 0
        #: The time for which nodes accept a JWT from the token service.
        self.validity_s = 300
        #: The last JWT from the token service.
        self.issued = ""
        #: Changes to the claims of all new JWTs.
        self.job_claims: dict[str, object] = {}
        self.url = self.listen(self._create_certificate())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def _create_certificate(self) -> ssl.SSLContext:
        new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
        openssl(f"{new} -subj /CN=ca -keyout ca.key -out ca.pem", self.directory)
        extensions = f"-addext subjectAltName=IP:{HOST} -addext basicConstraints=CA:FALSE"
        openssl(f"{new} -subj /CN=issuer {extensions} -CA ca.pem -CAkey ca.key -keyout key -out pem", self.directory)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.directory / "pem", self.directory / "key")
        return context

    def listen(self, tls: ssl.SSLContext | None = None) -> str:
        """Serves on another port, and returns its URL."""
        server = self._cleanup.enter_context(_Server((HOST, 0), _Handler))
        server.issuer = self
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        self._cleanup.callback(server.shutdown)
        return f"{'http' if tls is None else 'https'}://{HOST}:{server.server_port}"

    def on_failed_request(self) -> None:
        """Called on a thread of the server for each request that fails because of an outage."""

    def claims(self, valid_for_s: int = 300, **changes: object) -> dict[str, object]:
        """Returns claims that nodes treat as expired after this time. `None` removes a claim."""
        expiry = int(time.time()) + valid_for_s - CLOCK_SKEW_S
        issued = expiry - abs(valid_for_s)
        claims = {
            "iss": self.url,
            "aud": self.audience,
            "sub": self.subject,
            "jti": str(uuid.uuid4()),
            "iat": issued,
            "nbf": issued - 300,
            "exp": expiry,
            "run_id": "17",
            "run_attempt": "1",
            "repository": "acme/shop",
            "repository_id": "456789",
            "environment": "production",
            **self.job_claims,
            **changes,
        }
        return {name: value for name, value in claims.items() if value is not None}

    def jwt(self, valid_for_s: int = 300, **changes: object) -> str:
        return self.key.sign(self.claims(valid_for_s, **changes))

    def job_variables(self) -> dict[str, str]:
        """Returns the environment of a GitHub Actions job."""
        return {
            "OARLOCK_AUDIENCE": self.audience,
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{self.url}/token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "request-token",
            "SSL_CERT_FILE": str(self.ca),
        }

    def add_to(self, cluster: Cluster, *flags: str) -> None:
        """Adds the issuer `github`, and the credential `shop` for its JWTs."""
        cluster.oarlock("issuers", "add", "github", "--url", self.url, "--issuer-ca", self.ca)
        conditions = f"--issuer github --audience {self.audience} --claim repository_id=456789"
        rights = "--claim environment=production --permission acquire --permission inspect"
        cluster.oarlock("tokens", "create", "shop", *conditions.split(), *rights.split(), *flags)


class _Server(http.server.ThreadingHTTPServer):
    issuer: Issuer


class _Handler(http.server.BaseHTTPRequestHandler):
    server: _Server

    def do_GET(self) -> None:
        issuer = self.server.issuer
        url = urllib.parse.urlsplit(self.path)
        base, is_discovery, _ = url.path.partition("/.well-known/openid-configuration")
        issuer.discoveries += bool(is_discovery)
        if issuer.is_down or (issuer.are_keys_down and url.path != "/token"):
            issuer.on_failed_request()
            self.respond(503, {})
        elif base == "/moved":
            self.respond(302, {}, Location=issuer.url + is_discovery)
        elif is_discovery:
            padding = "x" * 300_000 if base == "/huge" else ""
            self.respond(200, {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys", "padding": padding})
        elif url.path == "/keys":
            self.respond(200, {"keys": [issuer.key.entry]})
        elif self.headers["Authorization"].lower() == "bearer request-token":
            issuer.issued = issuer.jwt(issuer.validity_s, aud=urllib.parse.parse_qs(url.query)["audience"][0])
            self.respond(200, {"value": issuer.issued})
        else:
            self.respond(401, {})

    def respond(self, status: int, document: object, **headers: str) -> None:
        body = json.dumps(document).encode()
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        # A node disconnects in the middle of a document that is too large.
        with contextlib.suppress(OSError):
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
