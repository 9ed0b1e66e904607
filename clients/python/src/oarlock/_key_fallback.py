"""Keeps running work alive while the cluster does not know the issuer's new signing key.

When an issuer starts to sign with a new key, the cluster rejects the new JWTs with 401 until it has
fetched that key. This can take long if the issuer's key endpoint is down. A client that presented
only its latest JWT would lose its locks and queue positions, although the cluster still accepts the
previous JWT for them, even after that JWT has expired.

The client therefore retains the last JWT of the former key. After a 401 for the latest JWT, it
presents the former JWT for `FALLBACK_SECONDS`, and then tries the latest JWT again. A change of the
key is detected by comparing the JWTs' headers, which specify the key. Nothing is decoded.
"""

from __future__ import annotations

from . import _clock, _jwt

#: Duration of one fallback. The cluster fetches an issuer's keys at most once in this time.
FALLBACK_SECONDS = 30.0
#: Time after a change of the key for which the cluster accepts JWTs of the former key.
RETENTION_SECONDS = 24 * 3600.0


class KeyFallback:
    """Selects the token to present: the latest token, or the JWT of the former signing key."""

    def __init__(self, token: str | None) -> None:
        self._latest = token
        self._former: str | None = None
        self._changed_at = 0.0
        #: The JWT that is presented during a fallback.
        self._fallback: str | None = None
        self._started_at = 0.0

    def replace(self, token: str | None) -> None:
        """Sets the latest token. A fallback continues, unless the token is not a JWT."""
        old, new = _header(self._latest), _header(token)
        if new is None:
            self._former = self._fallback = None
        # The cluster may never have accepted the key in between, so a recent former JWT is kept.
        elif old not in (None, new) and not self._has_former(RETENTION_SECONDS / 2):
            self._former, self._changed_at = self._latest, _clock.monotonic()
        self._latest = token

    def presented(self) -> str | None:
        """Returns the token for the next request."""
        if _clock.monotonic() - self._started_at >= FALLBACK_SECONDS:
            self._fallback = None
        return self._fallback or self._latest

    def on_unauthenticated(self, token: str | None) -> None:
        """Handles a 401 for `token`. Starts a fallback if it is the latest JWT."""
        if token == self._latest and self._fallback is None and self._has_former(RETENTION_SECONDS):
            self._fallback, self._started_at = self._former, _clock.monotonic()

    def _has_former(self, age_max: float) -> bool:
        return self._former is not None and _clock.monotonic() - self._changed_at < age_max


def _header(token: str | None) -> str | None:
    """Returns the first segment of a JWT, or `None` for any other token."""
    return token.partition(".")[0] if token and _jwt.find_all(token) == [token] else None
