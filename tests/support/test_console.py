"""Tests how console.py compares a page with the real output."""

import unittest

from console import normalize

RENEWAL = "(token 4, 30 s left unless renewed)"


class Comparison(unittest.TestCase):
    def test_normalization_ignores_what_differs_between_runs(self) -> None:
        for shown, real in [
            ("token 7, for 1 h", "token 12, for 59 min 58 s"),
            ("ann@vm:7 at 23:59", "root@ci-b:80 at Fri 1 Jan 2027 00:01"),
            (RENEWAL, "(token 2, renewed 223 ms ago, 28 s left unless renewed)"),
            (RENEWAL, "(token 2, renewed 1 min 2.5 s ago, 28 s left unless renewed)"),
        ]:
            self.assertEqual(normalize(real), normalize(shown))

    def test_normalization_keeps_other_words(self) -> None:
        for shown, real in [
            ("token 7 holds", "token 7 is stale"),
            ("token 7 holds", "token holds"),
            (RENEWAL, "(token 2, expired 2 s ago, 28 s left unless renewed)"),
            (RENEWAL, "(token 2, 28 s left)"),
        ]:
            self.assertNotEqual(normalize(real), normalize(shown))
