"""Accessibility, contrast and small screens, with every kind of lock in the web UI."""

from __future__ import annotations

import unittest
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

from contrast import LOW_CONTRAST
from test_page import JOB, Page, call, freeze, reserve, row, take, wait

WORD = "AVeryLongWordWithoutASpace" * 4
LONG = f"prod/{WORD}"
CONTROLS = {"button", "link", "searchbox", "textbox", "combobox", "image", "dialog", "table", "DisclosureTriangle"}


class Looks(Page):
    @classmethod
    def setUpClass(cls) -> None:
        super().setUpClass()
        take("prod/web", JOB, metadata={"reason": "version 1.42"})
        wait("prod/web", "bob")
        take(LONG, f"https://{WORD[:60]}.example/{WORD}", metadata={"reason": WORD, WORD[:60]: WORD})
        reserve(LONG, WORD, owner=JOB, metadata={"reason": WORD})
        reserve("stage/web", "ben", max_hold_ms=28_800_000)
        call("DELETE", f"/v1/leases/{take('stage/free', 'ann')['lease_id']}")
        take("stage/closed", "runner 7")
        call("DELETE", f"/v1/locks/stage/closed?all=true&reason={WORD}")
        freeze("prod/")
        freeze(LONG, owner=WORD, reason=WORD)
        day = datetime.now(UTC) + timedelta(days=3)
        times = {"from": day.isoformat(), "until": (day + timedelta(hours=1)).isoformat()}
        call("POST", "/v1/freezes", {"name": LONG, "owner": WORD, "reason": WORD, **times})

    def open_all(self, lock: str) -> None:
        """Opens the details of a lock, and expands all collapsed sections."""
        self.open(f"#lock={quote(lock, safe='')}")
        self.browser.until(f"{row('stage/free')} && document.querySelector('#history li')")
        self.shows("#plans", "1 planned")
        self.shows("#cluster", "node")
        self.browser.evaluate("for (const it of document.querySelectorAll('details')) it.open = true")

    def test_accessibility_tree_has_roles_and_names(self) -> None:
        self.open_all("prod/web")
        tree = self.browser.tree()
        for expected in [
            ("banner", ""),
            ("main", ""),
            ("heading", "oarlock"),
            ("searchbox", "Find a lock, a person or a job"),
            ("button", "Freeze…"),
            ("list", "Freezes"),
            ("button", "Lift the freeze of prod/"),
            ("list", "Summary"),
            ("table", "Locks, the longest wait first"),
            ("columnheader", "State"),
            ("columnheader", "Time line"),
            ("rowheader", "prod/web"),
            ("cell", "frozen 1 waiting"),
            ("cell", "closed"),
            ("link", "acme/shop #9823412345"),
            ("group", "Time line of prod/web; the arrow keys move along it"),
            ("image", "held by ben"),
            ("region", "prod/web"),
            ("heading", "What you may do"),
            ("button", "Force release: take it from acme/shop #9823412345"),
            ("table", "Members"),
        ]:
            self.assertIn(expected, tree)
        self.browser.evaluate("document.querySelector('#cluster').open = false")
        self.browser.click("#ask-freeze")
        dialog = self.browser.tree()
        self.assertIn(("dialog", "Freeze"), dialog)
        self.assertIn(("textbox", "Your name"), [(role, name.strip()) for role, name in dialog])
        self.assertEqual([role for role, name in tree + dialog if role in CONTROLS and not name], [])

    def test_contrast_meets_wcag_aa(self) -> None:
        self.addCleanup(self.browser.prefer, "")
        self.open_all("stage/closed")
        # The details of the lock need the width of an additional column.
        self.browser.resize(1600, 900)
        self.addCleanup(self.browser.resize, 1280, 900)
        self.browser.evaluate("for (const it of document.querySelectorAll('dialog')) it.show()")
        self.browser.evaluate(
            "Object.assign(document.querySelector('#force .problem'), { hidden: false, textContent: 'No' })"
        )
        for scheme in ("light", "dark"):
            self.browser.prefer(scheme)
            self.assertEqual(self.browser.evaluate(LOW_CONTRAST), [], scheme)
        self.browser.evaluate("document.querySelector('#why').style.color = '#444'")
        self.assertNotEqual(self.browser.evaluate(LOW_CONTRAST), [], "the check notices a faint text")

    def test_long_names_cause_no_horizontal_scrolling(self) -> None:
        self.addCleanup(self.browser.resize, 1280, 900)
        scrolled = (
            "[document.documentElement, ...document.querySelectorAll('#lock, dialog[open]')]"
            ".filter((it) => it.scrollWidth > Math.min(it.clientWidth, screen.width)).map((it) => it.id || it.tagName)"
        )
        self.open_all(LONG)
        for width in (320, 390, 820, 1100, 1440):
            self.browser.resize(width, 900)
            self.browser.until(f"innerWidth === {width}")
            wide = scrolled.replace("screen.width", str(width))
            self.browser.until(f"{wide}.length === 0")
            self.browser.evaluate("document.querySelector('#holders button').click()")
            self.assertEqual(self.browser.evaluate(wide), [], width)
            self.browser.press("Escape")

    def test_lock_row_has_two_lines_on_a_phone(self) -> None:
        self.addCleanup(self.browser.resize, 1280, 900)
        self.browser.resize(390, 844)
        self.open("#find=web")
        self.browser.until(row("prod/web"))
        self.assertLess(self.browser.evaluate("document.querySelector('#rows tr').offsetHeight"), 70)
        self.assertIn(("rowheader", "prod/web"), self.browser.tree())


if __name__ == "__main__":
    unittest.main()
