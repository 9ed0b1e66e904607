"""Decides whether two responses are equal, apart from what may differ between clusters and builds.

Everything is compared exactly, unless this file or `corrections.py` names it.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from typing import NamedTuple

from messages import Json

#: Fields with random ids. Each id of one cluster must always correspond to the same id of the
#: other.
ID_FIELDS = {"lease_id", "session_id", "waiter_ids", "plan", "token_id", "access_token", "uuid", "id", "clientID"}
#: The ids that the CLI creates or repeats in its requests.
ID_FIELDS |= {"request_id", "lease_ids", "idempotency-key", "under", "enclosing"}
#: Texts for people. They must be present, but their wording may change.
TEXT_FIELDS = {"title", "detail", "details", "text", "note", "warnings", "message", "error", "Info"}
#: Durations that depend on the time at which a node served the request.
CLOCK_FIELDS = {
    *("remaining_ms", "held_ms", "waited_ms", "waiting_ms", "renewed_ms_ago", "ends_in_ms", "expires_in_ms"),
    *("reopens_in_ms", "lock_delay_ms", "take_over_in_ms"),
}
#: Fields that depend on the speed of the host: the estimate comes from measured hold times.
UNPREDICTABLE_FIELDS = {"estimate_ms", "staleness_ms"}
#: Lists in the order of random ids. `normalization.py` wraps further ones in the field `unordered`.
UNORDERED_FIELDS = {"tokens", "plans", "unordered"}
#: The fields that tell the items of those lists apart.
SORT_FIELDS = (
    "lock",
    "name",
    "freeze",
    "type",
    "token",
    "position",
    "owner",
    "mode",
    "inside",
    "how",
    "as",
    "background",
)
#: Objects whose keys are data, so that an additional key is a difference.
MAP_FIELDS = {"metadata", "except", "claims", "quotas", "headers"}

#: The tolerance for times. It exceeds the time limit of a round, and the durations that the
#: workload requests differ by at least five minutes.
TOLERANCE_MS = 120_000

ID_PATTERN = re.compile(rb"[0-9A-Za-z-]{8,}")
TIMESTAMP_PATTERN = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")
#: The address of a client, which is part of the owner in the Redis and lockgate protocols.
ADDRESS_PATTERN = re.compile(r"127\.0\.0\.1:\d+")

#: Stands for a field that one of the responses does not have.
MISSING = "(missing)"


class Difference(NamedTuple):
    """One value that differs. `path` consists of the keys and indexes that lead to it."""

    path: tuple[str | int, ...]
    expected: Json
    actual: Json

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path))}: expected {self.expected!r:.300}, got {self.actual!r:.300}"


class Comparator:
    """Compares the responses of one pair of clusters, and learns which ids correspond."""

    def __init__(self, released_fields: set[str] | None) -> None:
        """A field counts as added if it is not in `released_fields`. With `None`, none may be added."""
        self._released_fields = released_fields
        self._to_candidate: dict[str, str] = {}
        self._to_reference: dict[str, str] = {}
        self.added_fields = Counter[str]()
        #: One example of each changed wording, as the text of the reference and of the candidate.
        self.changed_texts: dict[str, str] = {}

    def to_candidate(self, data: bytes) -> bytes:
        """Replaces the known ids of the reference cluster. Corresponding ids have equal lengths."""

        def translate(match: re.Match[bytes]) -> bytes:
            word = match[0].decode()
            return self._to_candidate.get(word, word).encode()

        return ID_PATTERN.sub(translate, data)

    def compare(self, expected: Json, actual: Json, path: tuple[str | int, ...] = ()) -> Iterator[Difference]:
        name = next((key for key in reversed(path) if isinstance(key, str)), "")
        if name in UNPREDICTABLE_FIELDS:
            return

        if type(expected) is not type(actual):
            yield Difference(path, expected, actual)
        elif name in TEXT_FIELDS and "metadata" not in path:
            self._record_text(str(expected), str(actual))
        elif isinstance(expected, dict):
            yield from self._compare_objects(expected, actual, path, is_map=name in MAP_FIELDS)
        elif isinstance(expected, list):
            if name in UNORDERED_FIELDS:
                expected = sorted(expected, key=lambda item: self._sort_key(item, is_candidate=False))
                actual = sorted(actual, key=lambda item: self._sort_key(item, is_candidate=True))
            for index, items in enumerate(zip(expected, actual, strict=False)):
                yield from self.compare(items[0], items[1], (*path, index))
            if len(expected) != len(actual):
                yield Difference((*path, "length"), len(expected), len(actual))
        elif not self._is_equivalent(name, expected, actual):
            yield Difference(path, expected, actual)

    def _compare_objects(
        self, expected: dict[str, Json], actual: dict[str, Json], path: tuple[str | int, ...], is_map: bool
    ) -> Iterator[Difference]:
        for key, value in expected.items():
            if key in actual:
                yield from self.compare(value, actual[key], (*path, key))
            else:
                yield Difference((*path, key), value, MISSING)

        for key in sorted(actual.keys() - expected.keys()):
            # The release omits many of its fields if they do not apply. Such a field is not new.
            if is_map or self._released_fields is None or key in self._released_fields:
                yield Difference((*path, key), MISSING, actual[key])
            else:
                self.added_fields[key] += 1

    def _is_equivalent(self, name: str, expected: Json, actual: Json) -> bool:
        if isinstance(expected, int) and name in CLOCK_FIELDS:
            return bool(abs(expected - actual) <= TOLERANCE_MS)
        if not isinstance(expected, str):
            return bool(expected == actual)

        if name in ID_FIELDS:
            return self._bind(expected, actual)
        if TIMESTAMP_PATTERN.fullmatch(expected) and TIMESTAMP_PATTERN.fullmatch(actual):
            offset = datetime.fromisoformat(expected) - datetime.fromisoformat(actual)
            return abs(offset.total_seconds()) * 1000 <= TOLERANCE_MS
        translated = self.to_candidate(expected.encode()).decode()
        return ADDRESS_PATTERN.sub("", translated) == ADDRESS_PATTERN.sub("", actual)

    def _bind(self, expected: str, actual: str) -> bool:
        """Records that two ids correspond. Returns false if either corresponds to another id."""
        return (
            len(expected) == len(actual)
            and self._to_candidate.setdefault(expected, actual) == actual
            and self._to_reference.setdefault(actual, expected) == expected
        )

    def _sort_key(self, item: Json, is_candidate: bool) -> str:
        """Returns a text that is equal for corresponding items of an unordered list."""
        if not isinstance(item, dict):
            return json.dumps(item)

        key = [item.get(name) for name in SORT_FIELDS]
        # An id that is seen for the first time has no counterpart yet.
        for name in sorted(ID_FIELDS & item.keys()):
            reference_id = self._to_reference.get(item[name]) if is_candidate else item[name]
            key.append(reference_id if reference_id in self._to_candidate else None)
        return json.dumps(key)

    def _record_text(self, expected: str, actual: str) -> None:
        if expected != actual and (wording := _wording(expected)) != _wording(actual):
            self.changed_texts.setdefault(wording, f"{expected}\n  -> {actual}")


def _wording(text: str) -> str:
    """Returns a text without its numbers, ids and units of time."""
    return re.sub(r"[\w-]*\d[\w.:-]*( (ms|s|min|h|d|days?)\b)?|[ ,]", "", text)
