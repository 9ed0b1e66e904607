"""Tests how tour.py compares the page with the real output."""

import unittest

from tour import normalize

SHOWN = "held by anna (token 4, 30 s left unless renewed)"


class Comparison(unittest.TestCase):
    def test_ignores_whether_a_holder_has_renewed(self) -> None:
        for age in ["223 ms", "2.5 s", "1 min 3 s"]:
            with self.subTest(age=age):
                real = f"held by anna (token 2, renewed {age} ago, 28 s left unless renewed)"
                self.assertEqual(normalize(real), normalize(SHOWN))

    def test_detects_other_words(self) -> None:
        for real in [
            "held by anna (token 2, expired 2 s ago, 28 s left unless renewed)",
            "held by anna (token 2, 28 s left)",
        ]:
            with self.subTest(real=real):
                self.assertNotEqual(normalize(real), normalize(SHOWN))
