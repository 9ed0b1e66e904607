"""The requests that the suite itself sends to the HTTP API, independently of the clients under
test.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import ssl
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

#: Timeout for one node, in seconds.
TIMEOUT = 10.0


class RejectedError(Exception):
    """The cluster rejected the request, and a retry would not help."""


@dataclass(frozen=True)
class Credentials:
    """The TLS context and access token for a cluster. Both are `None` for a plaintext cluster."""

    tls: ssl.SSLContext | None = None
    token: str | None = None


def _call(port: int, method: str, path: str, credentials: Credentials) -> dict[str, Any]:
    if credentials.tls is None:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    else:
        connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT, context=credentials.tls)
    headers = {} if credentials.token is None else {"Authorization": f"Bearer {credentials.token}"}
    try:
        connection.request(method, path, headers=headers)
        response = connection.getresponse()
        body = response.read()
        if 400 <= response.status < 500:
            raise RejectedError(f"{method} {path} at port {port}: {body.decode()}")
        if response.status != 200:
            raise OSError(f"{method} {path} at port {port}: {response.status} {body[:300]!r}")
        data = json.loads(body)
        return data if isinstance(data, dict) else {}
    except http.client.HTTPException as error:
        raise OSError(f"{method} {path} at port {port}: {error!r}") from error
    finally:
        connection.close()


async def call(port: int, method: str, path: str, credentials: Credentials) -> dict[str, Any]:
    """Sends a request to one node and returns its JSON body. Raises `OSError` if the node cannot
    serve it.
    """
    return await asyncio.to_thread(_call, port, method, path, credentials)


def lock_path(name: str, **query: str) -> str:
    """Returns the URL path of a lock."""
    return f"/v1/locks/{quote(name)}" + (f"?{urlencode(query)}" if query else "")
