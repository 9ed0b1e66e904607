"""The requests of a browser tab that shows the web UI's default page, as in src/protocols/http/ui."""

import re
import time
from collections.abc import Callable
from pathlib import Path

from connections import Http, check, check_equal

SOURCES = Path(__file__).resolve().parents[3] / "src/protocols/http/ui"


def read_constant(file: str, name: str) -> int:
    match = re.search(rf"^const {name} = ([\d_]+);", (SOURCES / file).read_text(), re.MULTILINE)
    assert match, f"{file} does not define {name}"
    return int(match[1])


PAGE = read_constant("lock-list.js", "PAGE")
OVERVIEW_GAP_S = read_constant("main.js", "BURST_MS") / 1000
FAILED_GAP_S = read_constant("main.js", "FAILED_REFRESH_MS") / 1000
TIMELINE_GAP_S = read_constant("main.js", "TIMELINE_REFRESH_MS") / 1000


class Tab:
    """Checks each response against the number of held and of failed locks."""

    def __init__(self, held: int, failed: int) -> None:
        self._held, self._failed = held, failed
        self._history_cursor = 0

    def overview(self, http: Http) -> None:
        page = http.call("GET", f"/v1/overview?prefix=&find=&skip=0&limit={PAGE}&runs=true&consistency=stale")
        # A concurrent measurement may hold one more lock.
        check(page["held"] - self._held in (0, 1), f"the overview counts {page['held']} of {self._held} locks")
        check_equal(len(page["locks"]), PAGE)

    def search(self, http: Http, name: str) -> None:
        page = http.call("GET", f"/v1/overview?prefix=&find={name}&skip=0&limit={PAGE}&runs=true&consistency=stale")
        check_equal([lock["lock"] for lock in page["locks"]], [name])

    def failed_count(self, http: Http) -> None:
        page = http.call("GET", "/v1/overview?prefix=&state=failed&limit=1&consistency=stale")
        check_equal(page["found"], self._failed)

    def timeline(self, http: Http) -> None:
        """Fetches the grants that have ended since the last call, and the current ones."""
        history = http.call("GET", f"/v1/history?prefix=&after={self._history_cursor}&consistency=stale")
        check(history["grants"], "the timeline is empty")
        self._history_cursor = history["next"]

    def refresh(self, http: Http) -> None:
        """Sends the requests that follow a lock event."""
        for read, _ in self.resources():
            read(http)

    def load(self, http: Http) -> None:
        self._history_cursor = 0
        for path in ("/v1/whoami?consistency=stale", "/v1/cluster", "/v1/freezes?consistency=stale"):
            http.call("GET", path)
        self.refresh(http)

    def resources(self) -> list[tuple[Callable[[Http], None], float]]:
        """Returns what an event refreshes, with the shortest interval in seconds."""
        return [(self.overview, OVERVIEW_GAP_S), (self.failed_count, FAILED_GAP_S), (self.timeline, TIMELINE_GAP_S)]


def throttled(read: Callable[[Http], None], gap_s: float) -> Callable[[Http], float]:
    """Adds the UI's backoff to a read. The result returns the seconds until the next read."""

    def poll(http: Http) -> float:
        started_at = time.monotonic()
        read(http)
        took_s = time.monotonic() - started_at
        return max(gap_s - took_s, 2 * took_s)

    return poll
