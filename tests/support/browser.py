"""A web browser: for files without a network, to see that they need none, and for pages of servers
on this machine.
"""

from __future__ import annotations

import io
import re
from contextlib import ExitStack
from html.parser import HTMLParser

import numpy as np
from PIL import Image
from playwright.sync_api import Error, sync_playwright

from support.limits import HANG_SECONDS
from support.programs import program
from support.waiting import eventually

PRINT_MARGINS = dict.fromkeys(("top", "right", "bottom", "left"), "1cm")
"""Chromium's default margins. Playwright would print without any."""
_HANG_MILLISECONDS = 1000 * HANG_SECONDS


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
    """A Playwright ``page`` in the system's Chromium, for the length of a ``with`` block.

    Inside the block, Playwright's event loop occupies the thread and ``asyncio.run`` fails. A tab
    must therefore not outlive its test.
    """

    def __init__(self, *, offline=False):
        self._offline = offline
        self.requests = []
        """Addresses that the page has asked for."""
        self.errors = []
        """Errors of its script, and what its security policy has blocked."""

    def __enter__(self):
        chromium = program("chromium")
        with ExitStack() as stack:
            playwright = stack.enter_context(sync_playwright())
            browser = playwright.chromium.launch(
                executable_path=chromium, args=["--disable-gpu"], timeout=_HANG_MILLISECONDS
            )
            stack.callback(browser.close)
            self.page = browser.new_page(offline=self._offline)
            self.page.set_default_timeout(_HANG_MILLISECONDS)
            self.page.on("request", lambda request: self.requests.append(request.url))
            self.page.on("pageerror", lambda error: self.errors.append(error.message))
            self.page.on("console", self._note_error)
            self._resources = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._resources.close()

    def _note_error(self, message):
        # Chromium also logs failed requests, such as its own for an icon.
        is_failed_request = message.text.startswith("Failed to load resource")
        if message.type == "error" and not is_failed_request:
            self.errors.append(message.text)

    def visit(self, url):
        """Open a page and return its text."""
        self.stop_reloading()
        self.page.goto(url)
        return self.wait_for()

    def text(self):
        """Return what a reader sees, or nothing while the page is being replaced."""
        return self._evaluate_if_loaded("document.documentElement.innerText")

    def stop_reloading(self):
        """Keep the page from reloading itself, which would move the focus or end a navigation."""
        eventually(lambda: self._evaluate_if_loaded("window.stop(), true"), "a loaded page")

    def _evaluate_if_loaded(self, expression):
        try:
            return self.page.evaluate(f"document.readyState === 'complete' ? ({expression}) : ''")
        except Error as error:
            if "Execution context was destroyed" in error.message:
                return ""
            raise

    def wait_for(self, *patterns):
        """Wait until a reader sees all these patterns at once, and return the whole text."""

        def matching_text():
            text = self.text()
            matches = all(re.search(pattern, text) for pattern in patterns)
            return text if matches else None

        return eventually(matching_text, f"a page that shows {patterns}")

    def resize(self, width):
        """Set the window's width, in CSS pixels."""
        self.page.set_viewport_size({"width": width, "height": 800})

    def picture(self, path, width, theme):
        """Draw the whole page at this width in CSS pixels, with ``theme`` light or dark."""
        self.page.emulate_media(color_scheme=theme)
        self.resize(width)
        screenshot = self.page.screenshot(full_page=True)
        image = Image.open(io.BytesIO(screenshot)).convert("RGB")
        _with_palette(image).save(path, optimize=True)
