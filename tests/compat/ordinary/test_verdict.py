"""Tests the verdict with fixed counts. `run` runs these tests before the comparison."""

import unittest

from verdict import Difference, Rate, is_regression, is_suspicious


def rounds(*failures: tuple[int, int]) -> list[Difference]:
    """Returns rounds of 20 cycles, from the failures of the old and the new build in each."""
    return [Difference(Rate(old, 20), Rate(new, 20)) for old, new in failures]


class Verdict(unittest.TestCase):
    def test_chance_is_that_of_fishers_exact_test(self) -> None:
        self.assertAlmostEqual(Difference(Rate(1, 4), Rate(3, 4)).chance, 17 / 70)

    def test_repeated_failures_are_a_regression(self) -> None:
        self.assertTrue(is_regression(rounds((0, 5), (0, 4), (0, 5))))

    def test_burst_of_failures_is_no_regression_unless_it_repeats(self) -> None:
        self.assertFalse(is_regression(rounds((0, 20))))
        self.assertFalse(is_regression(rounds((0, 20), (0, 20), (0, 0))))

    def test_small_increase_of_existing_failures_is_no_regression(self) -> None:
        self.assertFalse(is_regression(rounds((8, 10), (7, 11), (9, 10))))

    def test_more_failures_in_more_cycles_are_no_regression(self) -> None:
        self.assertFalse(is_suspicious([Difference(Rate(10, 20), Rate(40, 80))]))

    def test_two_failures_get_another_round(self) -> None:
        self.assertFalse(is_suspicious(rounds((0, 1))))
        self.assertTrue(is_suspicious(rounds((0, 2))))
