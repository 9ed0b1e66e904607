"""The timeline in the web UI: holders, waiters and freezes."""

from __future__ import annotations

import json
import unittest
from typing import Any
from urllib.parse import quote

from test_page import ADDRESS, HOSTILE, Page, call, freeze, row, take, wait
from testbed import send_http

LOCKS = 50
ROUNDS = 200
MINUTE = 60_000


class Timeline(Page):
    def spans(self, expression: str) -> Any:
        """Evaluates an expression with the module intervals.js bound to `it`."""
        return self.browser.evaluate(f"import('/page/intervals.js').then((it) => {expression})")

    def cpu_seconds_to_draw(self, prefix: str, tracks: int) -> float:
        """Opens the timeline of a prefix, and returns the CPU time that the page used to draw it."""
        self.browser.open("about:blank")
        self.browser.command("Performance.enable", timeDomain="threadTicks")
        self.open(f"#prefix={prefix}")
        self.browser.until(f"document.querySelectorAll('#times .track').length === {tracks}")
        metrics = self.browser.command("Performance.getMetrics")["metrics"]
        self.browser.command("Performance.disable")
        return next(float(metric["value"]) for metric in metrics if metric["name"] == "TaskDuration")

    def test_ten_thousand_grants_need_little_cpu_time(self) -> None:
        names = [{"name": f"busy/{number:02}"} for number in range(LOCKS)]
        for turn in range(ROUNDS):
            session = call("POST", "/v1/sessions", {"owner": f"worker {turn}", "ttl_ms": 60_000})
            session_id = session["session_id"]
            call("POST", "/v1/locks", {"session_id": session_id, "locks": names})
            call("DELETE", f"/v1/sessions/{session_id}")
        known = call("GET", "/v1/history?prefix=busy/")["grants"]
        self.assertEqual(len(known), LOCKS * ROUNDS)

        # CPU time depends little on the host's load, and the limit scales with the host's speed. The
        # cost of the browser's first load goes to the large timeline, so that it cannot raise the limit.
        all_locks = self.cpu_seconds_to_draw("busy/", tracks=50)
        one_lock = self.cpu_seconds_to_draw("busy/00", tracks=1)
        self.assertGreater(one_lock, 0, "the browser measures CPU time")
        self.assertLess(all_locks, max(1.0, 15 * one_lock))

        self.open("#prefix=busy/")
        self.browser.until("document.querySelectorAll('#times .track').length === 50")
        bars = self.browser.evaluate("document.querySelectorAll('#times .bar').length")
        self.assertLess(bars, 5_000, "bars that nobody could tell apart are one")

    def test_bars_show_details_by_mouse_and_keyboard(self) -> None:
        lease = take(f"team/{HOSTILE}", HOSTILE, metadata={HOSTILE: HOSTILE})
        wait(f"team/{HOSTILE}", "bob")
        frozen = {"name": "team/", "owner": "eve", "reason": HOSTILE, "for_ms": 600_000}
        call("POST", "/v1/freezes", frozen)
        self.open("#prefix=team/")
        self.browser.until(f"{row(f'team/{HOSTILE}')}?.queue.startsWith('bob waiting')")
        about = "document.querySelector('#times .about')?.textContent"
        self.browser.until("document.querySelector('#times .bar.frozen')")
        self.browser.click("#times .bar.hold")
        self.assertIn("hold", self.browser.evaluate("document.activeElement.className"), "no freeze covers it")
        self.browser.until(f"{about}?.includes({json.dumps(f'{HOSTILE}: {HOSTILE}')})")
        seen = set()
        for _ in range(3):
            seen.add(self.browser.evaluate("document.activeElement.className.split(' ')[1]"))
            self.assertEqual(
                self.browser.evaluate("document.activeElement.getAttribute('aria-label')")[:5],
                self.browser.evaluate(about)[:5],
            )
            self.browser.press("ArrowLeft")
        self.assertIn("hold", seen)
        self.browser.press("Escape")
        self.browser.until("!document.querySelector('#times .about')")
        # The released grant is shown next to the following one.
        call("POST", "/v1/freezes/lift", {"name": "team/", "reason": "done"})
        call("DELETE", f"/v1/leases/{lease['lease_id']}")
        self.open(f"#lock={quote(f'team/{HOSTILE}', safe='')}")
        facts = "document.querySelector('#lock-times .facts')?.textContent"
        self.browser.until(f"{facts}?.includes('Median hold time')")

    def test_lock_exempt_from_a_freeze_is_not_drawn_as_frozen(self) -> None:
        for lock in ("open/a", "open/b"):
            take(lock, "ann")
        freeze("open/", **{"except": ["open/b"]})
        drawn = "[...document.querySelectorAll('#times .track')].map((it) => it.querySelectorAll('.frozen').length)"
        self.open("#prefix=open/")
        self.browser.until(f"{drawn}.join() === '1,0'")
        call("POST", "/v1/freezes/lift", {"name": "open/", "reason": "done"})
        self.open("#prefix=open/")
        self.browser.until(f"{drawn}.join() === '1,0'")

    def test_waiter_that_gave_up_is_shown_with_its_blockers(self) -> None:
        freeze("night/", reason=HOSTILE)
        take("night/web", "ann", override="INC-42")
        self.open("#prefix=night/&lock=night/web")
        self.shows("#history", "Override: INC-42")

        # The second request continues the first, and replaces it on the open page.
        request = {"owner": "job", "ttl_ms": 5_000, "wait_ms": 1_000}
        for summary in ("^1 request gave up", "^2 requests gave up"):
            send_http(ADDRESS, "POST", "/v1/locks/night/web", request, "")
            self.shows("#gave-up summary", summary)
        blockers = "Blocked by the freeze of night/ by anna: <script>.*Blocked by ann: INC-42"
        self.shows("#lock-waits", f"^job waited \\d+ s.*{blockers}.*timed out \\(2 requests\\)$")
        self.browser.click("#lock-times .bar.gave-up")
        self.shows("#lock-times .about", f"^job gave up after .*{blockers}")

        call("POST", "/v1/freezes/lift", {"name": "night/", "reason": "done"})
        self.shows("#history", "Freeze of night/ by anna")

    def test_timeline_helper_functions(self) -> None:
        self.open()
        self.assertIsNone(self.spans("it.median([])"))
        self.assertEqual(self.spans("it.median([10, 9, 1])"), 9)
        self.assertEqual(self.spans("it.median([4, 3, 2, 1])"), 2)
        hours = 60 * MINUTE
        for age, most, shown in [(0, 6, 5), (16, 6, 60), (600, 6, 360), (600, 24, 720)]:
            found = self.spans(f"it.rangeFor({-age * MINUTE}, 0, {most * hours})")
            self.assertEqual(found, shown * MINUTE, f"{age} {most}")
        spans = [(0, 10), (10, 20), (20, 21), (21, 22), (22, 23), (40, 60), (50, 90)]
        made = ",".join(f"{{from: {a}, until: {b}, all: [{a}]}}" for a, b in spans)
        joined = self.spans(f"it.joined([{made}], 4).map((g) => [g.from, g.until, g.all.length])")
        self.assertEqual(joined, [[0, 10, 1], [10, 20, 1], [20, 23, 3], [40, 90, 2]])
        self.assertEqual(
            self.spans("it.ticks(30 * 60000, 200 * 60000, 3, 30 * 60000).map((at) => at / 60000)"),
            [30, 90, 150],
        )
        # A grant without a wait, or from a node that does not report waits, has no wait bar.
        held = "{ lock: 'a', until: '2026-01-01T00:00:00Z', held_ms: 5, owner: 'ann' }"
        lock = self.spans(f"it.gathered([it.spanOf({held}, 0)], [], 0)[0]")
        self.assertEqual((len(lock["holds"]), lock["waits"]), (1, []))


if __name__ == "__main__":
    unittest.main()
