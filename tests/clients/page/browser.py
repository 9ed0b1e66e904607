"""Drives a headless Chromium through a pipe with the DevTools protocol. It needs no port and no
package.
"""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

# Only keeps a failing test from hanging. Several browsers may share one core.
TIMEOUT_S = 120.0
# Parts of the errors for an expression that is evaluated while the page is being replaced.
NAVIGATION_ERRORS = ("target navigated", "context was destroyed", "Cannot find default execution context")
KEYS = {
    "Enter": (13, "\r"),
    "Escape": (27, ""),
    "Tab": (9, ""),
    "ArrowLeft": (37, ""),
    "/": (191, "/"),
}


class Browser:
    """One tab of a browser with a private profile, which can reach only loopback.

    The host names in `names` also resolve to loopback.
    """

    def __init__(self, *names: str) -> None:
        self.profile = tempfile.mkdtemp()
        to_read, self._out = os.pipe()
        self._in, to_write = os.pipe()
        hosts = [f"MAP {name} 127.0.0.1" for name in names]
        hosts += ["MAP * ~NOTFOUND", "EXCLUDE 127.0.0.1"]
        options = [
            "--headless=new",
            "--remote-debugging-pipe",
            f"--user-data-dir={self.profile}",
            f"--host-resolver-rules={', '.join(hosts)}",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-dev-shm-usage",
            "--disable-gpu",
            "--disable-sync",
            "--no-first-run",
        ]
        if os.getuid() == 0:
            # Chromium's sandbox does not run as root, which is the user in CI containers.
            options.append("--no-sandbox")
        # The browser reads commands from descriptor 3 and writes responses to descriptor 4.
        pipe = f'exec chromium "$@" 3<&{to_read} 4>&{to_write}'
        # Use bash, because sh cannot redirect descriptors with more than one digit.
        self.process = subprocess.Popen(
            ["bash", "-c", pipe, "chromium", *options],
            pass_fds=(to_read, to_write),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(to_read)
        os.close(to_write)
        self._rest = b""
        self._count = 0
        self._session: str | None = None
        self.logged: list[str] = []
        target = self.command("Target.createTarget", url="about:blank")["targetId"]
        attached = self.command("Target.attachToTarget", targetId=target, flatten=True)
        self._session = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.command(f"{domain}.enable")
        self.resize(1280, 900)

    def close(self) -> None:
        self.process.terminate()
        self.process.wait()
        os.close(self._in)
        os.close(self._out)
        shutil.rmtree(self.profile, ignore_errors=True)

    def command(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Sends a command and returns its result. Records what the page logs in the meantime."""
        self._count += 1
        message: dict[str, Any] = {"id": self._count, "method": method, "params": parameters}
        if self._session:
            message["sessionId"] = self._session
        data = json.dumps(message).encode() + b"\0"
        while data:
            data = data[os.write(self._out, data) :]
        while True:
            response = self._receive()
            if response.get("id") == self._count:
                if "error" in response:
                    raise RuntimeError(f"{method}: {response['error']}")
                result: dict[str, Any] = response["result"]
                return result
            if response.get("method") in ("Log.entryAdded", "Runtime.exceptionThrown"):
                self.logged.append(json.dumps(response["params"]))

    def _receive(self) -> dict[str, Any]:
        while b"\0" not in self._rest:
            data = os.read(self._in, 1 << 16)
            if not data:
                raise RuntimeError("the browser is gone")
            self._rest += data
        text, _, self._rest = self._rest.partition(b"\0")
        message: dict[str, Any] = json.loads(text)
        return message

    def evaluate(self, expression: str) -> Any:
        response = self.command("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in response:
            raise RuntimeError(f"{expression}: {response['exceptionDetails']}")
        return response["result"].get("value")

    def until(self, expression: str) -> float:
        """Waits until the expression is true, and returns the seconds that it took."""
        start = time.monotonic()
        while not self._is_true(expression):
            if time.monotonic() > start + TIMEOUT_S:
                text = self.evaluate("document.body.innerText")
                raise AssertionError(f"timed out waiting: {expression}\n{text}\n{self.logged}")
            time.sleep(0.02)
        return time.monotonic() - start

    def _is_true(self, expression: str) -> bool:
        try:
            # Convert to a boolean in the browser, because an element would be serialized as an
            # empty object.
            return bool(self.evaluate(f"Boolean({expression})"))
        except RuntimeError as error:
            if any(text in str(error) for text in NAVIGATION_ERRORS):
                return False
            raise

    def open(self, url: str) -> None:
        self.command("Page.navigate", url=url)
        self.until("document.readyState === 'complete'")

    def resize(self, width: int, height: int) -> None:
        self.command(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )

    def prefer(self, scheme: str) -> None:
        feature = {"name": "prefers-color-scheme", "value": scheme}
        self.command("Emulation.setEmulatedMedia", features=[feature])

    def click(self, selector: str) -> None:
        """Clicks at the position of an element, so that a covered or hidden element gets no
        click.
        """
        with self.pressed(selector):
            pass

    @contextmanager
    def pressed(self, selector: str) -> Iterator[None]:
        """Holds the mouse button down at the initial position of an element."""
        self.until(f"document.querySelector({json.dumps(selector)})?.getClientRects().length > 0")
        x, y = self.evaluate(
            f"(() => {{ const element = document.querySelector({json.dumps(selector)});"
            "element.scrollIntoView({ block: 'center' });"
            "const box = element.getClientRects()[0];"
            "return [box.x + box.width / 2, box.y + box.height / 2]; })()"
        )
        mouse = {"x": x, "y": y, "button": "left", "clickCount": 1}
        self.command("Input.dispatchMouseEvent", type="mousePressed", **mouse)
        yield
        self.command("Input.dispatchMouseEvent", type="mouseReleased", **mouse)

    def write(self, text: str) -> None:
        """Types text into the focused element."""
        self.command("Input.insertText", text=text)

    def press(self, key: str) -> None:
        code, text = KEYS[key]
        common = {"key": key, "windowsVirtualKeyCode": code}
        self.command("Input.dispatchKeyEvent", type="keyDown", text=text, **common)
        self.command("Input.dispatchKeyEvent", type="keyUp", **common)

    def tree(self) -> list[tuple[str, str]]:
        """Returns the role and the name of every node that a screen reader announces."""
        nodes = self.command("Accessibility.getFullAXTree")["nodes"]
        seen = [node for node in nodes if not node["ignored"]]
        return [(it["role"]["value"], it.get("name", {}).get("value", "")) for it in seen]

    def picture(self, path: Path) -> None:
        picture = self.command("Page.captureScreenshot", captureBeyondViewport=False)
        path.write_bytes(base64.b64decode(picture["data"]))
