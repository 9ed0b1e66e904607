"""The page for browsers, as users see it: OARLOCK_NODE is the address of a node of a new cluster.

With OARLOCK_PICTURES, a directory, it is drawn there in both colour schemes and three widths.
"""

from __future__ import annotations

import json
import os
import unittest
import urllib.request
from pathlib import Path
from typing import Any, ClassVar
from urllib.parse import quote

from browser import Browser

NODE = f"http://{os.environ['OARLOCK_NODE']}"
HOSTILE = "<script>window.hurt = 1</script><img src=x onerror='window.hurt = 1'>"


def call(method: str, path: str, body: object = None, token: str = "") -> dict[str, Any]:
    data = None if body is None else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    request = urllib.request.Request(NODE + path, data, headers, method=method)
    with urllib.request.urlopen(request, timeout=60) as response:
        answer: dict[str, Any] = json.load(response)
    return answer


def take(lock: str, owner: str, **fields: object) -> dict[str, Any]:
    body = {"owner": owner, "ttl_ms": 600_000, **fields}
    return call("POST", f"/v1/locks/{quote(lock)}", body)


def wait(lock: str, owner: str) -> None:
    """Leaves a place in the queue behind, which the connection need not keep."""
    request = urllib.request.Request(
        f"{NODE}/v1/locks/{quote(lock)}",
        json.dumps(
            {"owner": owner, "ttl_ms": 600_000, "wait_ms": 600_000, "grace_ms": 300_000}
        ).encode(),
        {"Accept": "text/event-stream"},
    )
    with urllib.request.urlopen(request, timeout=60) as response:
        response.readline()


def row(lock: str) -> str:
    """An expression for the cells of a lock, or undefined."""
    return (
        "[...document.querySelectorAll('#rows tr')].map((row) => [...row.cells].map((cell) => "
        f"cell.textContent)).find((cells) => cells[0] === {json.dumps(lock)})"
    )


class Page(unittest.TestCase):
    browser: ClassVar[Browser]

    @classmethod
    def setUpClass(cls) -> None:
        cls.browser = Browser()
        cls.addClassCleanup(cls.browser.close)

    def open(self, fragment: str = "") -> None:
        self.browser.open("about:blank")
        self.browser.open(f"{NODE}/{fragment}")

    def tearDown(self) -> None:
        self.assertIsNone(self.browser.evaluate("window.hurt"))
        refused = [text for text in self.browser.logged if "Content Security Policy" in text]
        self.assertEqual(refused, [])


class Locks(Page):
    def test_a_lock_appears_waits_and_changes_hands_within_a_second(self) -> None:
        self.open()
        self.browser.until("document.querySelector('#status.live')")
        times = []
        # The machine may be busy for a moment: one of several rounds has to be quick, and all have to come.
        for turn in range(4):
            lock = f"live/{turn}"
            lease = take(lock, "ann")
            times.append([self.browser.until(f"{row(lock)}?.[1] === 'ann'")])
            wait(lock, "bob")
            wait(lock, "cleo")
            times[-1].append(self.browser.until(f"{row(lock)}[5] === 'bob, cleo'"))
            call("DELETE", f"/v1/leases/{lease['lease_id']}")
            times[-1].append(self.browser.until(f"{row(lock)}[1] === 'bob'"))
        self.assertLess(min(max(round) for round in times), 1.0, times)

    def test_a_holder_is_shown_by_its_name(self) -> None:
        call("POST", "/v1/locks/named", {"as": "run 17", "owner": "job 2", "ttl_ms": 600_000})
        call("POST", "/v1/locks/named", {"as": "anna", "ttl_ms": None, "background": True})
        self.open()
        self.browser.until(f"{row('named')}?.[1] === 'run 17 (job 2)'")
        self.browser.until(f"{row('named')}[5] === 'anna'")

    def test_a_forced_release_asks_for_the_reason(self) -> None:
        token = take("stuck", "runner 7")["token"]
        self.open("#lock=stuck")
        # The list moves what is below.
        self.browser.until(row("stuck"))
        self.browser.click("#holders button")
        self.browser.until("document.querySelector('#force[open]')")
        self.browser.click("#force [type=submit]")
        self.assertTrue(call("GET", "/v1/locks/stuck")["held"], "no reason, no release")
        self.browser.click("#reason")
        self.browser.write("runner 7 & its <b>disk</b> died")
        self.browser.press("Enter")
        self.browser.until("document.querySelector('#history .lost')?.innerText.includes('forced')")
        grant = call("GET", f"/v1/history?token={token}")
        self.assertEqual(grant["reason"], "runner 7 & its <b>disk</b> died")
        self.browser.until("!document.querySelector('#force[open]')")
        # It stays closed for the rest of the lease, until an operator opens it.
        self.browser.click("#open-lock")
        self.browser.write("it is off")
        self.browser.press("Enter")
        self.browser.until("document.querySelector('#why').textContent.startsWith('it is free')")

    def test_names_and_metadata_stay_text(self) -> None:
        take(HOSTILE, HOSTILE, metadata={HOSTILE: HOSTILE})
        wait(HOSTILE, HOSTILE)
        self.open()
        self.browser.until(f"{row(HOSTILE)}?.[5] === {json.dumps(HOSTILE)}")
        self.open(f"#lock={quote(HOSTILE, safe='')}")
        shown = "document.querySelector('#holders dd')?.textContent"
        self.browser.until(f"{shown} === {json.dumps(HOSTILE)}")
        self.assertEqual(
            self.browser.evaluate("document.querySelectorAll('main script').length"), 0
        )

    def test_a_click_counts_while_an_answer_comes(self) -> None:
        take("busy", "ann")
        self.open("#lock=busy")
        self.browser.until(row("busy"))
        answers = (
            "performance.getEntriesByType('resource')"
            ".filter((it) => it.name.includes('/v1/locks/busy?')).length"
        )
        with self.browser.pressed("#holders button"):
            before = self.browser.evaluate(answers)
            wait("busy", "bob")
            self.browser.until(f"{answers} > {before}")
            # What the answer changes is shown by then.
            self.browser.evaluate(
                "new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
            )
        self.browser.until("document.querySelector('#force[open]')")

    def test_many_locks_come_in_pages_and_are_searched(self) -> None:
        for number in range(120):
            take(f"many/{number:03}", f"worker {number}")
        self.open("#prefix=many/")
        first = "document.querySelector('#rows a')?.textContent"
        self.browser.until(f"{first} === 'many/000'")
        self.assertEqual(self.browser.evaluate("document.querySelectorAll('#rows tr').length"), 50)
        self.browser.click("#more")
        self.browser.until(f"{first} === 'many/050'")
        self.browser.click("#back")
        self.browser.until(f"{first} === 'many/000'")
        self.browser.click("#find")
        self.browser.write("Worker 117")
        self.browser.until("document.querySelectorAll('#rows tr').length === 1")
        self.assertEqual(self.browser.evaluate(first), "many/117")
        call("DELETE", "/v1/locks/many/117?all=true&lock_delay_ms=0")
        self.browser.until("document.querySelectorAll('#rows tr').length === 0")

    def test_the_keyboard_is_enough(self) -> None:
        take("keys/one", "ann")
        self.open()
        self.browser.until(row("keys/one"))
        self.browser.press("/")
        self.browser.write("keys/")
        self.browser.until("document.querySelectorAll('#rows tr').length === 1")
        self.browser.press("Tab")
        self.browser.press("Tab")
        self.browser.press("Enter")
        self.browser.until("document.activeElement.textContent === 'keys/one'")
        self.browser.until("document.querySelector('#holders li')")
        self.browser.press("Escape")
        self.browser.until("document.querySelector('#lock').hidden")
        self.browser.until("document.activeElement.textContent === 'keys/one'")

    def test_members_have_a_role_and_a_lag(self) -> None:
        self.open()
        self.browser.until("document.querySelectorAll('#members tr').length === 3")
        members = self.browser.evaluate(
            "[...document.querySelectorAll('#members tr')].map((row) => [row.cells[1].textContent, "
            "row.cells[3].textContent])"
        )
        self.assertEqual(sorted(role for role, _ in members), ["follower", "follower", "leader"])
        self.assertTrue(all(lag.isdigit() for _, lag in members), members)

    def test_it_fits_its_window_in_both_colour_schemes(self) -> None:
        lease = take("deploy/prod", "runner 7", metadata={"build": "1234", "by": "ann"})
        wait("deploy/prod", "runner 8")
        call("DELETE", f"/v1/leases/{lease['lease_id']}")
        wait("deploy/prod", "runner 9")
        take(
            "deploy/staging",
            "a runner with a name that is much longer than most others",
            mode="shared",
        )
        take("runners", "pool", mode="permits", permits=3, limit=10)
        take("deploy/" + "a-long-name-without-a-space-" * 6, "ann")
        pictures = os.environ.get("OARLOCK_PICTURES")
        for scheme in ("light", "dark"):
            self.browser.prefer(scheme)
            for width in (390, 820, 1440):
                self.browser.resize(width, 1000)
                for name, fragment in (("list", ""), ("lock", "#lock=deploy/prod")):
                    self.open(fragment)
                    self.browser.until(f"{row('deploy/prod')} && document.querySelector('.live')")
                    if fragment:
                        self.browser.until("document.querySelectorAll('#history li').length > 1")
                    wide = self.browser.evaluate("document.documentElement.scrollWidth")
                    self.assertLessEqual(wide, width, f"{scheme} {width} {name}")
                    if pictures:
                        self.browser.picture(Path(pictures) / f"{name}-{scheme}-{width}.png")
        self.browser.prefer("")
        self.browser.resize(1280, 900)


class AccessTokens(Page):
    def test_the_page_asks_for_a_token_and_keeps_it_in_the_tab(self) -> None:
        take("ci/build", "ann")
        secret = call("POST", "/v1/tokens/init", {"name": "root"})["access_token"]
        rights = {"name": "ci", "rights": ["inspect:ci/"]}
        narrow = call("POST", "/v1/tokens", rights, secret)["access_token"]
        self.open()
        self.browser.until("document.querySelector('#token[open]')")
        self.browser.write("wrong")
        self.browser.press("Enter")
        self.browser.until("!document.querySelector('#problem').hidden")
        self.browser.click("#sign-in")
        self.browser.write(secret)
        self.browser.press("Enter")
        self.browser.until(row("ci/build"))
        self.browser.until("document.querySelector('#problem').hidden")
        places = "location.href + document.cookie + JSON.stringify(localStorage)"
        self.assertNotIn(secret, self.browser.evaluate(places))
        # A right over some names shows their locks, and the page says that there may be others.
        self.browser.click("#sign-in")
        self.browser.write(narrow)
        self.browser.press("Enter")
        self.browser.until("document.body.innerText.includes('only below ci/')")
        self.browser.until(f"{row('ci/build')} && document.querySelector('#status.live')")
        self.browser.until("document.querySelector('#problem').hidden")


if __name__ == "__main__":
    unittest.main()
