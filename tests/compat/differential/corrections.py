"""The intended changes of behaviour since the release. Every other difference fails the test.

Add an entry only together with a line in CHANGELOG.md, and keep it as narrow as possible. An added
field or a new wording needs no entry.

The changelog has more corrections, which the workload does not reach. It uses no JWTs, no control
characters that a Terraform lock info would escape, no `OARLOCK.TOKEN key value`, no Redis command
or script near a limit, no rejected `WATCH`, and no Redis transaction on a key that another protocol
has locked. `side.py` does not depend on whether a rejection closes the connection.
"""

from collections.abc import Callable

from comparison import MISSING, Difference


def over_quota_names_right_resource(difference: Difference) -> bool:
    """The release guessed the resource from the limit, and said "locks" if two quotas were equal."""
    is_resource = difference.path[-1] == "exceeded_quota"
    return is_resource and difference.expected == "locks" and difference.actual in ("sessions", "values")


def listing_has_lock_delay(difference: Difference) -> bool:
    """The field is new in listings. It does not count as added, because requests have one of that name."""
    is_of_listed_lock = difference.path[-3:-2] == ("locks",) and difference.path[-1] == "lock_delay_ms"
    return is_of_listed_lock and difference.path[0] == "body" and difference.expected == MISSING


def freeze_of_run_is_marked(difference: Difference) -> bool:
    """The mark lets `oarlock offboard` leave the freeze of a running command."""
    return difference.path[-2:] == ("metadata", "renewed_by") and difference.expected == MISSING


CORRECTIONS: list[Callable[[Difference], bool]] = [
    over_quota_names_right_resource,
    listing_has_lock_delay,
    freeze_of_run_is_marked,
]
