"""Accessibility, contrast and small screens, with every kind of lock in the web UI."""

from __future__ import annotations

import unittest
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

from contrast import LOW_CONTRAST
from test_page import JOB, Page, call, freeze, reserve, row, take, wait

WORD = "AVeryLongWordWithoutASpace" * 4
LONG = f"prod/{WORD}"
# Wide enough for all columns of the list beside the detail panel.
WIDE = (1800, 900)
PHONE = (390, 844)
INDEXER = "prod/eu-west-1/search-indexer/reindex"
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
        take("stage/lost", "runner 7")
        call("DELETE", f"/v1/locks/stage/lost?all=true&reason={WORD}")
        for table in ("products", "customers"):
            take(f"{INDEXER}-{table}", "indexer", metadata={"reason": WORD})
        freeze("prod/")
        freeze(LONG, owner=WORD, reason=WORD)
        day = datetime.now(UTC) + timedelta(days=3)
        times = {"from": day.isoformat(), "until": (day + timedelta(hours=1)).isoformat()}
        call("POST", "/v1/freezes", {"name": LONG, "owner": WORD, "reason": WORD, **times})

    def resize(self, width: int, height: int) -> None:
        self.addCleanup(self.browser.resize, 1280, 900)
        self.browser.resize(width, height)

    def open_all(self, lock: str) -> None:
        """Opens the details of a lock, and expands all collapsed sections."""
        self.open(f"#lock={quote(lock, safe='')}")
        self.browser.until(f"{row('stage/free')} && document.querySelector('#history li')")
        self.shows("#plans", "1 scheduled")
        self.shows("#cluster", "node")
        self.browser.evaluate("for (const it of document.querySelectorAll('details')) it.open = true")

    def test_accessibility_tree_has_roles_and_names(self) -> None:
        self.resize(*WIDE)
        self.open_all("prod/web")
        tree = self.browser.tree()
        for expected in [
            ("banner", ""),
            ("main", ""),
            ("heading", "oarlock"),
            ("searchbox", "Search locks, holders and reasons"),
            ("button", "Freeze…"),
            ("list", "Active freezes"),
            ("button", "Lift the freeze on prod/"),
            ("list", "Summary"),
            ("table", "Locks"),
            ("columnheader", "State"),
            ("columnheader", "Timeline"),
            ("rowheader", "prod/web"),
            ("cell", "held frozen 1 waiting"),
            ("cell", "lock-delay"),
            ("link", "acme/shop #9823412345"),
            ("group", "Timeline of prod/web. Use the arrow keys to move between bars."),
            ("image", "held by ben"),
            ("region", "prod/web"),
            ("heading", "Holder"),
            ("button", "Force-release the lease of acme/shop #9823412345"),
            ("table", "Members"),
        ]:
            self.assertIn(expected, tree)
        self.browser.evaluate("document.querySelector('#cluster').open = false")
        self.browser.click("#new-freeze")
        dialog = self.browser.tree()
        self.assertIn(("dialog", "Freeze locks"), dialog)
        self.assertIn(("textbox", "Your name"), [(role, name.strip()) for role, name in dialog])
        self.assertEqual([role for role, name in tree + dialog if role in CONTROLS and not name], [])

    def test_contrast_meets_wcag_aa(self) -> None:
        self.addCleanup(self.browser.prefer, "")
        self.open_all("stage/lost")
        self.resize(*WIDE)
        self.browser.evaluate("for (const it of document.querySelectorAll('dialog')) it.show()")
        self.browser.evaluate(
            "Object.assign(document.querySelector('#force .problem'), { hidden: false, textContent: 'No' })"
        )
        for scheme in ("light", "dark"):
            self.browser.prefer(scheme)
            self.assertEqual(self.browser.evaluate(LOW_CONTRAST), [], scheme)
        self.browser.evaluate("document.querySelector('#lock-title').style.color = '#444'")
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

    def test_long_names_and_holders_are_not_truncated(self) -> None:
        hidden = """[...document.querySelectorAll('#rows .lock, #rows .holder .first')].filter((cell) => {
          const text = new Range();
          text.selectNodeContents(cell);
          const [inner, outer] = [text, cell].map((it) => it.getBoundingClientRect());
          return !inner.width || inner.right > outer.right + 1 || inner.bottom > outer.bottom + 1;
        }).map((cell) => cell.textContent)"""
        for size in ((1440, 900), PHONE):
            self.resize(*size)
            self.open("#find=reindex")
            self.browser.until(f"{row(f'{INDEXER}-products')} && {row(f'{INDEXER}-customers')}")
            self.assertEqual(self.browser.evaluate(hidden), [], size)

    def test_legend_is_above_the_list(self) -> None:
        self.open()
        self.shows("#toolbar .legend", "held.*frozen")
        self.assertLess(self.top("#toolbar .legend"), self.top("#rows"))

    def test_phone_shows_locks_near_the_top(self) -> None:
        self.resize(*PHONE)
        self.open()
        self.shows("#more-freezes", "2 active freezes")
        self.browser.until(row("prod/web"))
        self.assertLess(self.top("#rows"), PHONE[1] / 3)
        self.assertLess(self.browser.evaluate("document.querySelector('#rows tr').offsetHeight"), 110)
        self.assertIn(("rowheader", "prod/web"), self.browser.tree())
        self.browser.click("#rows a")
        self.shows("#waiters", "bob")
        self.assertLess(self.top("#waiters"), PHONE[1] / 2)

    def test_laptop_keeps_the_table_beside_the_detail_panel(self) -> None:
        self.open_all("prod/web")
        for width in (1280, 1366, 1440, 1536, 1600, 1680):
            self.resize(width, 900)
            self.browser.until(f"innerWidth === {width}")
            display = self.browser.evaluate("getComputedStyle(document.querySelector('#rows tr')).display")
            self.assertEqual(display, "table-row")
            self.assertGreater(self.browser.evaluate("document.querySelector('#rows .reason').offsetWidth"), 120, width)

    def test_phone_shows_the_time_of_the_last_run(self) -> None:
        self.resize(*PHONE)
        self.open("#find=stage/free")
        self.shows("#rows .run", r"released.*\d\d:\d\d")

    def test_phone_says_that_a_lock_never_expires(self) -> None:
        reserve("stage/forever", "dana")
        self.addCleanup(call, "POST", "/v1/holders/release", {"as": "dana"})
        self.resize(*PHONE)
        self.open("#find=forever")
        self.shows("#rows .expiry", "never")
        # The style sheet adds the verb, so only the accessibility tree has the whole text.
        cells = [" ".join(name.split()) for role, name in self.browser.tree() if role == "cell"]
        self.assertIn("never expires", cells)

    def top(self, selector: str) -> float:
        """Returns the distance of an element from the top of the document, in pixels."""
        return float(
            self.browser.evaluate(f"document.querySelector('{selector}').getBoundingClientRect().top + scrollY")
        )


if __name__ == "__main__":
    unittest.main()
