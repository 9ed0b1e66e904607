"""Converts durations from user arguments to the milliseconds of the HTTP API."""

from __future__ import annotations

import math
from datetime import timedelta

from ._jwt import quoted

#: Seconds as a number, or a `timedelta`.
Duration = float | timedelta


def seconds(value: Duration, what: str, minimum: float, maximum: float) -> float:
    """Returns a duration in seconds. Raises if it has the wrong type or is out of range."""
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        raise TypeError(f"{what} must be a number of seconds or a timedelta, not {quoted(value)}")
    if math.isnan(value) or not minimum <= value <= maximum:
        if maximum == math.inf:
            raise ValueError(f"{what} must be at least {minimum:g} seconds, not {value:g}")
        raise ValueError(f"{what} must be {minimum:g} to {maximum:g} seconds, not {value:g}")
    return float(value)


def milliseconds(duration: float) -> int:
    """Converts seconds to whole milliseconds."""
    return round(duration * 1000)
