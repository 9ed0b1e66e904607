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
from collections.abc import Iterator
from pathlib import Path

from lab import Cluster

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


class GitHub(http.server.ThreadingHTTPServer):
    """Serves discovery, the keys and JWTs over HTTPS."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30"
        openssl(f"{new} -subj /CN=ca -keyout ca.key -out ca.pem", directory)
        extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        openssl(f"{new} -subj /CN=issuer {extensions} -CA ca.pem -CAkey ca.key -keyout key -out pem", directory)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(directory / "pem", directory / "key")
        self.socket = context.wrap_socket(self.socket, server_side=True)
        self.directory = directory
        self.ca = directory / "ca.pem"
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.key = Key(directory)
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

    def claims(self, valid_for_s: int = 300, **changes: object) -> dict[str, object]:
        """Returns claims that nodes treat as expired after this time. `None` removes a claim."""
        expiry = int(time.time()) + valid_for_s - CLOCK_SKEW_S
        issued = expiry - abs(valid_for_s)
        claims = {
            "iss": self.url,
            "aud": AUDIENCE,
            "sub": SUBJECT,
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
        return {
            "OARLOCK_AUDIENCE": AUDIENCE,
            "ACTIONS_ID_TOKEN_REQUEST_URL": f"{self.url}/token?api-version=2.0",
            "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "request-token",
            "SSL_CERT_FILE": str(self.ca),
        }

    def register(self, cluster: Cluster, *flags: str) -> None:
        """Adds the issuer `github`, and the credential `shop` for its JWTs."""
        cluster.cli("issuers", "add", "github", "--url", self.url, "--issuer-ca", self.ca)
        conditions = f"--issuer github --audience {AUDIENCE} --claim repository_id=456789"
        rights = "--claim environment=production --right acquire --right inspect"
        cluster.cli("tokens", "create", "shop", *conditions.split(), *rights.split(), *flags)


class Handler(http.server.BaseHTTPRequestHandler):
    server: GitHub

    def do_GET(self) -> None:
        github = self.server
        url = urllib.parse.urlsplit(self.path)
        base, is_discovery, _ = url.path.partition("/.well-known/openid-configuration")
        github.discoveries += bool(is_discovery)
        if github.is_down or (github.are_keys_down and url.path != "/token"):
            self.respond(503, {})
        elif base == "/moved":
            self.respond(302, {}, Location=github.url + is_discovery)
        elif is_discovery:
            padding = "x" * 300_000 if base == "/huge" else ""
            self.respond(200, {"issuer": github.url, "jwks_uri": f"{github.url}/keys", "padding": padding})
        elif url.path == "/keys":
            self.respond(200, {"keys": [github.key.entry]})
        elif self.headers["Authorization"].lower() == "bearer request-token":
            github.issued = github.jwt(github.validity_s, aud=urllib.parse.parse_qs(url.query)["audience"][0])
            self.respond(200, {"value": github.issued})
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


@contextlib.contextmanager
def serving() -> Iterator[GitHub]:
    with tempfile.TemporaryDirectory() as directory, GitHub(Path(directory)) as github:
        threading.Thread(target=github.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield github
        finally:
            github.shutdown()
