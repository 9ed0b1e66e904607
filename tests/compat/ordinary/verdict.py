"""Decides whether the new build fails more often than the old one, or only had bad luck.

A busy host causes failures in either build, and the old build may have faults of its own. Failures also
come in bursts, because one pause of a node hits all of its clients. A difference therefore counts only
if it appears in each of three rounds, with new clusters, and the sums are beyond chance.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

ROUNDS = 3

#: The highest probability of chance that counts as a regression. It is low because each condition has
#: 80 comparisons. If the old build has no failure, the new one needs about 14 in all rounds together.
CHANCE_MAX = 0.0001
#: A difference that chance explains better than this gets no further round. Two failures against
#: none are below it.
SUSPICION_CHANCE_MAX = 0.3


class Rate(NamedTuple):
    """The number of cycles that had a failure, and the number of all cycles."""

    failures: int
    cycles: int

    def __str__(self) -> str:
        return f"{self.failures}/{self.cycles}"


class Difference(NamedTuple):
    """The same rate in both builds."""

    old: Rate
    new: Rate

    @property
    def is_worse(self) -> bool:
        return self.new.failures * self.old.cycles > self.old.failures * self.new.cycles

    @property
    def chance(self) -> float:
        """The probability that equal builds give the new one at least this share of the failures.

        This is the one-sided p-value of Fisher's exact test.
        """
        failures = self.old.failures + self.new.failures
        ways = sum(
            math.comb(self.new.cycles, new_failures) * math.comb(self.old.cycles, failures - new_failures)
            for new_failures in range(self.new.failures, failures + 1)
        )
        return ways / math.comb(self.old.cycles + self.new.cycles, failures)


def add_rates(rates: Iterable[Rate]) -> Rate:
    failures = cycles = 0
    for rate in rates:
        failures += rate.failures
        cycles += rate.cycles
    return Rate(failures, cycles)


def add_rounds(rounds: Sequence[Difference]) -> Difference:
    return Difference(add_rates(each.old for each in rounds), add_rates(each.new for each in rounds))


def is_suspicious(rounds: Sequence[Difference]) -> bool:
    """Whether the rounds so far justify another round."""
    return all(each.is_worse for each in rounds) and add_rounds(rounds).chance <= SUSPICION_CHANCE_MAX


def is_regression(rounds: Sequence[Difference]) -> bool:
    return len(rounds) >= ROUNDS and is_suspicious(rounds) and add_rounds(rounds).chance <= CHANCE_MAX
