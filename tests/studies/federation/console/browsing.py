"""Use the console in Chromium, with the keyboard alone."""

import base64
import hashlib
import re
import subprocess
import tarfile
import tempfile
from pathlib import Path

from support.browser import PRINT_MARGINS, Tab
from support.limits import HANG_SECONDS
from support.programs import leave_out, program
from tests.cluster.places import cache

AXE_VERSION = "4.14.1"
AXE_SHA512 = (
    "FHfa+lmNjQZfJz1q8wKqIDwC6DExcHt/pkjNQb09a3NPjCKg2rhu5qb2S4r76ASyFNNtuFooJpZe37OgudVGtQ=="
)
_FOCUSED = (
    "(one => one === document.body ? '' : (one.labels?.[0] ?? "
    "one).innerText)(document.activeElement)"
)


def axe_source():
    """Return the script of axe-core, which npm fetches once for each machine."""
    package = cache().with_name("axe") / f"axe-core-{AXE_VERSION}.tgz"
    if not package.exists():
        package.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=package.parent) as work:
            command = [program("npm"), "pack", "--ignore-scripts", f"axe-core@{AXE_VERSION}"]
            if (
                done := subprocess.run(
                    command, cwd=work, capture_output=True, text=True, timeout=HANG_SECONDS
                )
            ).returncode:
                leave_out(f"npm cannot fetch axe-core: {done.stderr}")
            Path(work, package.name).replace(package)
    assert base64.b64encode(hashlib.sha512(package.read_bytes()).digest()).decode() == AXE_SHA512, (
        f"delete {package}"
    )
    with tarfile.open(package) as tar:
        return tar.extractfile("package/axe.min.js").read().decode()


class ConsoleTab(Tab):
    def tab_to(self, label):
        self.stop_reloading()
        for _ in range(60):
            self.page.keyboard.press("Tab")
            if self.page.evaluate(_FOCUSED).startswith(label):
                return
        raise AssertionError(f"the Tab key does not reach {label!r} in {self.text()}")

    def follow(self, label):
        """Select a link or a button, and return the text of the next page."""
        self.tab_to(label)
        with self.page.expect_navigation():
            self.page.keyboard.press("Enter")
        return self.wait_for()

    def approve(self, by="Data Steward"):
        """Confirm what the open request asks to confirm, and approve it in one submit."""
        for label in (
            "Each partner sees the same fingerprint",
            "I have reviewed the code, and approve it",
        ):
            if label in self.text():
                self.tab_to(label)
                self.page.keyboard.press(" ")
        self.tab_to("Your name")
        self.page.keyboard.insert_text(by)
        assert f"Approved by {by}" in (text := self.follow("Approve this request")), text

    def printed_pages(self):
        """Return the number of sheets, on paper that is as narrow as A4 and as short as
        US Letter.
        """
        pdf = self.page.pdf(width="8.27in", height="11in", margin=PRINT_MARGINS)
        return len(re.findall(rb"/Type\s*/Page\b", pdf))

    def problems(self):
        """Return all findings of axe-core, and any horizontal overflow, with every
        detail unfolded.
        """
        self.page.evaluate(
            f"{axe_source()}; document.querySelectorAll('details').forEach(one => one.open = true)"
        )
        found = []
        for width in 400, 1400:
            self.resize(width)
            found += self.page.evaluate(
                "axe.run({preload: false}).then(all => all.violations.map(one => [one.id, "
                "one.impact, one.nodes[0].html]))"
            )
            found += [f"wider than {width} pixels"] * (
                self.page.evaluate("document.documentElement.scrollWidth") > width
            )
        return found
