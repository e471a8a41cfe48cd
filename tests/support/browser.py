"""A web browser: for files without a network, to see that they need none, and for pages of servers
on this machine.
"""

from __future__ import annotations

import base64
import io
import json
import re
import subprocess
import threading
from html.parser import HTMLParser
from urllib.parse import urlsplit
from urllib.request import urlopen

import numpy as np
import websocket
from PIL import Image

from support.limits import HANG_SECONDS
from support.programs import program

FLAGS = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--no-first-run",
]


def opened(page, folder):
    """Return the page's document as headless Chromium has built it; there, only requests for files
    succeed.
    """
    flags = ["--proxy-server=127.0.0.1:9", f"--user-data-dir={folder}"]
    done = subprocess.run(
        [
            program("chromium"),
            *FLAGS,
            *flags,
            "--dump-dom",
            "--virtual-time-budget=5000",
            page.as_uri(),
        ],
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


class _References(HTMLParser):
    def __init__(self):
        super().__init__()
        self.found = []

    def handle_starttag(self, tag, attributes):
        self.found += [
            value
            for name, value in attributes
            if name in {"src", "href", "srcset", "data", "action", "poster", "xlink:href"}
        ]


def references(html):
    """Return everything in a page that a browser would fetch."""
    parser = _References()
    parser.feed(html)
    return parser.found + re.findall(r"url\(([^)]*)\)|@import", html)


def _with_palette(image):
    """Reduce an image to 256 colors, of which the most frequent stay exact, so that similar
    backgrounds remain distinct.
    """
    exact = [color for _, color in sorted(image.getcolors(1 << 24), reverse=True)[:16]]
    first = 256 - len(exact)
    reduced = image.quantize(first, Image.Quantize.FASTOCTREE)
    indexes, pixels = np.array(reduced), np.asarray(image)
    for index, color in enumerate(exact, first):
        indexes[(pixels == color).all(axis=2)] = index
    result = Image.fromarray(indexes)
    result.putpalette(
        [
            *(reduced.getpalette() + [0] * 768)[: 3 * first],
            *(part for color in exact for part in color),
        ]
    )
    return result


class Tab:
    """A page that stays open in headless Chromium, controlled through its DevTools protocol."""

    def __init__(self, folder, url):
        self._browser = subprocess.Popen(
            [
                program("chromium"),
                *FLAGS,
                f"--user-data-dir={folder}",
                "--remote-debugging-port=0",
                "about:blank",
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            port = next(
                urlsplit(line.split()[-1]).port
                for line in self._browser.stderr
                if line.startswith("DevTools listening on ")
            )
            # A full pipe would stop it.
            self._reader = threading.Thread(target=self._browser.stderr.read)
            self._reader.start()
            with urlopen(f"http://127.0.0.1:{port}/json/list", timeout=HANG_SECONDS) as answer:
                target = next(one for one in json.load(answer) if one["type"] == "page")
            self._socket = websocket.create_connection(
                target["webSocketDebuggerUrl"], suppress_origin=True, timeout=HANG_SECONDS
            )
            self._calls = 0
            self.requests = []
            """Addresses that the page has asked for."""
            self.errors = []
            """Errors of its script, and what its security policy has blocked."""
            for domain in ("Page", "Network", "Runtime", "Log"):
                self.call(f"{domain}.enable")
            self.call("Page.navigate", url=url)
        except BaseException:
            self._browser.kill()
            raise

    def call(self, method, **parameters):
        """Call a method of the protocol, and return its result."""
        self._calls += 1
        self._socket.send(json.dumps({"id": self._calls, "method": method, "params": parameters}))
        while True:
            message = json.loads(self._socket.recv())
            match message:
                case {"id": self._calls}:
                    assert "error" not in message, message
                    return message["result"]
                case {"method": "Network.requestWillBeSent", "params": {"request": {"url": url}}}:
                    self.requests.append(url)
                case {"method": "Runtime.exceptionThrown", "params": {"exceptionDetails": details}}:
                    self.errors.append(details)
                case {
                    "method": "Log.entryAdded",
                    "params": {
                        "entry": {"level": "error", "source": "security" | "javascript"} as entry
                    },
                }:
                    self.errors.append(entry["text"])

    def run(self, script):
        """Return the value of a JavaScript expression."""
        answer = self.call(
            "Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def text(self):
        """Return what a reader sees."""
        return self.run("document.body ? document.body.innerText : ''")

    def wait_for(self, *patterns):
        """Wait until a reader sees all of this at once, and return the whole text; the test's own
        timeout ends a wait in vain.
        """
        while not all(re.search(pattern, shown := self.text()) for pattern in patterns):
            self.run("new Promise((resolve) => setTimeout(resolve, 50))")
        return shown

    def picture(self, path, width, theme):
        """Draw the whole page as a device of this width in CSS pixels shows it, with ``theme``
        light or dark.
        """
        self.call(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": theme}],
        )
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=800,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        # The page draws its charts anew within a second.
        self.run("new Promise((resolve) => setTimeout(resolve, 1500))")
        height = self.run("document.documentElement.scrollHeight")
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
        )
        drawn = base64.b64decode(self.call("Page.captureScreenshot", format="png")["data"])
        _with_palette(Image.open(io.BytesIO(drawn)).convert("RGB")).save(path, optimize=True)

    def close(self):
        """End the browser."""
        self._socket.close()
        self._browser.terminate()
        self._browser.wait(HANG_SECONDS)
        self._reader.join(HANG_SECONDS)
        self._browser.stderr.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()
