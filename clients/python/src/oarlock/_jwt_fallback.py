"""Keeps running work alive while the cluster does not know the issuer's new signing key.

When an issuer starts to sign with a new key, the cluster rejects the new JWTs with 401 until it has
fetched that key. This can take long if the issuer's key endpoint is down. A client that presented
only its latest JWT would lose its locks and queue positions, although the cluster still accepts an
older JWT for them, even after that JWT has expired.

The client therefore retains the last JWT that the cluster accepted. After a 401 for the latest JWT,
it presents the accepted JWT for `FALLBACK_SECONDS`, or until it gets a new token.
"""

from __future__ import annotations

from typing import NamedTuple

from . import _clock, _jwt

#: Duration of one fallback. The cluster fetches an issuer's keys at most once in this time.
FALLBACK_SECONDS = 30.0


class NumberedToken(NamedTuple):
    """A token, with a serial number that is higher for tokens that the client got later."""

    value: str | None
    serial: int


class JwtFallback:
    """Selects the token to present: the latest token, or the last accepted JWT."""

    def __init__(self, token: str | None) -> None:
        self._latest = NumberedToken(token, 0)
        #: The last accepted JWT, or else the first JWT. If the latest token is not a JWT, this is
        #: the latest token, so there is no fallback from or to an access token.
        self.accepted = self._latest
        self._started_at: float | None = None

    def replace(self, token: str | None) -> None:
        """Sets the latest token. A new token ends a fallback, because it may be accepted."""
        if token != self._latest.value:
            self._latest, self._started_at = NumberedToken(token, self._latest.serial + 1), None
            if not _is_jwt(token) or not _is_jwt(self.accepted.value):
                self.accepted = self._latest

    def presented(self) -> NumberedToken:
        """Returns the token for the next request."""
        if self._started_at is None or _clock.monotonic() - self._started_at >= FALLBACK_SECONDS:
            return self._latest
        return self.accepted

    def on_accepted(self, token: NumberedToken) -> None:
        """Handles a success for `token`. A slow response does not displace a later token."""
        if token.serial > self.accepted.serial:
            self.accepted = token

    def on_not_accepted(self, token: str | None) -> None:
        """Handles a 401 for `token`, or a 503 because its key is being fetched.

        Starts a fallback if `token` is the latest JWT.
        """
        if token == self.presented().value and token != self.accepted.value:
            self._started_at = _clock.monotonic()


def _is_jwt(token: str | None) -> bool:
    return token is not None and _jwt.find_all(token) == [token]
