"""Tests the checks of the harness with journals and tables that are known to be right or wrong."""

from __future__ import annotations

import dataclasses
import unittest

from harness import coverage
from harness.journal import Entry, check_exclusion
from harness.main import load_table
from harness.row import Quote, Violation


def journal(text: str) -> list[Entry]:
    """Parses entries such as `a1` for a step of `a` with token 1, `a` for one without a token, and `a.` for its end."""
    entries = []
    for word in text.split():
        if word.endswith("."):
            entries.append(Entry(word[0], "done", None))
        else:
            entries.append(Entry(word[0], "step", int(word[1:]) if word[1:] else None))
    return entries


class ExclusionTest(unittest.TestCase):
    def test_copies_that_take_turns_pass(self) -> None:
        for text in ["a1 a1 a. b2 b2 b.", "a1 a1 b2 b2", "a a b b", "a a. b b. a a", "a1 a. a1 a. b2", "a1 b2 a3 a3"]:
            with self.subTest(text):
                check_exclusion(journal(text))

    def test_overlap_is_detected(self) -> None:
        for text in ["a b a", "a1 b2 a1", "a1 a. b1", "a1 a. b2 b. a1", "a2 a. b1", "a1 a. a"]:
            with self.subTest(text), self.assertRaises(Violation):
                check_exclusion(journal(text))

    def test_paused_holder_may_overlap_only_with_its_own_token(self) -> None:
        check_exclusion(journal("a1 b2 a1 b2"), excused="a")
        with self.assertRaises(Violation):
            check_exclusion(journal("a1 b2 a2"), excused="a")


class CoverageTest(unittest.TestCase):
    def setUp(self) -> None:
        self.rows, self.without_trials = load_table()

    def test_example_without_row_is_reported(self) -> None:
        rows = [row for row in self.rows if row.name not in ("jenkins", "sudo")]
        self.assertEqual(
            coverage.problems(rows, self.without_trials),
            [
                "docs/recipes/jobs/Jenkinsfile has no row in tests/clients/examples/rows",
                "docs/reference/run.md#Child processes has no row in tests/clients/examples/rows",
            ],
        )

    def test_warning_that_the_page_lacks_is_reported(self) -> None:
        row = dataclasses.replace(self.rows[0], pause_warning=Quote("README.md", "words of no page"))
        (problem,) = coverage.problems([*self.rows, row], self.without_trials)
        self.assertIn("words of no page", problem)
