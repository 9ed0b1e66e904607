"""Prints the measurements as Markdown."""

import math
import os
import platform

from bed import Cost, Row
from report import format_table

#: The size, its unit and the cost of each measurement, from the smallest size to the largest.
Samples = dict[Row, list[tuple[int, str, Cost]]]

#: The highest acceptable growth from the small size to the large one, by the name of the row.
GROWTH_GOALS = {"ui/refresh": 5.0, "ui/refresh-busy": 5.0, "cli/list-on-terminal": 5.0}
#: The highest acceptable ratio to the peer, at the large size.
RATIO_GOALS = {"http/acquire-beside-tab": 1.2, "redis/scan-prefix": 0.1, "cli/run": 0.5}


def render(samples: Samples, seed: int, is_quick: bool) -> str:
    if is_quick:
        note = "With --quick, the sizes are too small for the figures to mean anything."
    else:
        note = f"Seed {seed}, {len(os.sched_getaffinity(0))} cores, Linux {platform.release()}."

    rows = sorted(samples, key=lambda row: worst_factor(row, samples), reverse=True)
    headings = ["Row", "Operation", "Sizes", "Cost", "Growth", "Peer", "Peer's cost", "Ratio"]
    sections = [note, format_table(headings, [format_row(row, samples) for row in rows])]
    if goals := [format_goal(row, samples, is_quick) for row in rows if row.name in GROWTH_GOALS | RATIO_GOALS]:
        sections.insert(1, format_table(["Goal", "Measured", "At most", "Result"], goals))
    return "\n\n".join(sections)


def divide(cost: float, reference: float) -> float:
    """A cost that is below the noise of the idle use can be zero or negative, and has no ratio."""
    return cost / reference if min(cost, reference) > 0 else math.nan


def growth(row: Row, samples: Samples) -> float:
    """Returns the growth of the cost, divided by that of the job."""
    if len(samples[row]) < 2:
        return math.nan
    (small_size, _, small), (large_size, _, large) = samples[row]
    return divide(large.own, small.own) / (large_size / small_size if row.is_linear else 1)


def ratios(row: Row, samples: Samples) -> list[float]:
    return [divide(cost.own, cost.peer) for _, _, cost in samples[row] if cost.peer is not None]


def worst_factor(row: Row, samples: Samples) -> float:
    return max((it for it in [growth(row, samples), *ratios(row, samples)] if not math.isnan(it)), default=0)


def format_row(row: Row, samples: Samples) -> list[str]:
    sizes, units, costs = zip(*samples[row], strict=True)
    format_cost = (lambda size: f"{size / 2**20:,.1f} MiB") if row.name.startswith("memory/") else format_seconds
    return [
        f"`{row.name}`",
        row.description,
        f"{' / '.join(f'{size:,}' for size in sizes)} {units[0]}" if units[0] else "",
        " / ".join(format_cost(cost.own) for cost in costs),
        format_number(growth(row, samples)) + (" per unit" if row.is_linear and len(sizes) > 1 else ""),
        row.peer,
        " / ".join(format_cost(cost.peer) for cost in costs if cost.peer is not None),
        " / ".join(map(format_number, ratios(row, samples))),
    ]


def format_goal(row: Row, samples: Samples, is_quick: bool) -> list[str]:
    if row.name in GROWTH_GOALS:
        label, value, limit = f"Growth of `{row.name}`", growth(row, samples), GROWTH_GOALS[row.name]
    else:
        label, value, limit = f"`{row.name}`, relative to {row.peer}", ratios(row, samples)[-1], RATIO_GOALS[row.name]
    result = "-" if is_quick or math.isnan(value) else "met" if value <= limit else "missed"
    return [label, format_number(value), f"{limit:g}", result]


def format_seconds(seconds: float) -> str:
    return f"{format_number(seconds * 1e3)} ms" if seconds >= 1e-3 else f"{format_number(max(seconds, 0) * 1e6)} µs"


def format_number(value: float) -> str:
    """Rounds to three significant digits, or to two below 1."""
    if math.isnan(value):
        return "-"
    return f"{float(f'{value:.{3 if value >= 1 else 2}g}'):,g}"
