"""Finds JSON Web Tokens in text, to extract them from settings and to keep them out of messages."""

from __future__ import annotations

import re

#: Three base64url segments, of which the first encodes a JSON object at least as long as
#: `{"alg":"none"}`. Group 1 is missing if no segments follow, which keeps the search linear.
_CANDIDATE = re.compile(r"e(?:yJ|yA|wo|w0)[\w-]{16,}(\.[\w-]*\.[\w-]*)?", re.ASCII)


def find_all(text: str) -> list[str]:
    """Returns each JWT in the text."""
    return [found[0] for found in _CANDIDATE.finditer(text) if found[1]]


def mask(text: str) -> str:
    """Replaces each JWT in the text with `[JWT]`."""
    return _CANDIDATE.sub(lambda found: "[JWT]" if found[1] else found[0], text)


def quoted(value: object) -> str:
    """Formats an invalid argument for an error message."""
    return mask(repr(value))
