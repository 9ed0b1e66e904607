"""Mistakes that authors of clients make, to plant into the Python client. The suite has to notice each."""

from __future__ import annotations

import json
import uuid
from typing import Any

from oarlock import _attempt, _clock, _credentials, _nodes, _requests


def trust_from_answer() -> None:
    """Counts the trust in a lease from the moment of the answer, and not from that of the request."""

    class Reply(_attempt.Reply):
        def __init__(self, data: dict[str, Any], sent_at: float) -> None:
            super().__init__(data, _clock.now())

    _attempt.Reply = Reply


def new_request_id() -> None:
    """Repeats a request under another request id."""
    encoded = _requests.Request.encoded

    def encode(request: _requests.Request) -> bytes:
        body = encoded(request)
        if request.body is None or "request_id" not in request.body:
            return body
        return json.dumps({**request.body, "request_id": str(uuid.uuid4())}).encode()

    _requests.Request.encoded = encode


def one_endpoint() -> None:
    """Asks the first endpoint for ever."""
    _nodes.Nodes.in_order = lambda nodes: nodes._endpoints[:1]


def old_credentials() -> None:
    """Reads the access token and the certificate once."""

    async def has_changed(*_: object) -> bool:
        return False

    _credentials.CredentialReloader.reload_if_due = lambda _: None
    _credentials.CredentialReloader.has_changed = has_changed


MISTAKES = {
    "old-credentials": old_credentials,
    "trust-from-answer": trust_from_answer,
    "new-request-id": new_request_id,
    "one-endpoint": one_endpoint,
}


def plant(name: str) -> None:
    """Changes the client of this process."""
    MISTAKES[name]()
