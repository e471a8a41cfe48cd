"""A site whose loop runs step by step in the test's process, which plays the hub."""

import json
import os
import time
from pathlib import Path

import pytest

from fedcore.federation.console.receipt import write_receipt
from fedcore.federation.site.gate.hub_watcher import HubWatcher
from fedcore.federation.site.policy import HubAddress
from fedcore.federation.site.runner import SiteRunner, SiteSettings
from fedcore.federation.site.steward import Steward
from fedcore.federation.site.trial_process import try_offer
from fedcore.supervision.supervisor import Exited
from support.limits import HANG_SECONDS

HUB = HubAddress(
    url="https://fl.example.org", key="ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="
)


class SteppedSite:
    """Workers are only listed.

    Trials run in this process, unless they have code from the hub or a launcher.
    """

    def __init__(self, folder):
        self.folder, self.state_dir, self.steward = (
            folder,
            folder / "state",
            Steward(folder / "state"),
        )
        self.offers, self.files, self.started, self.commands, self.reports, self.signals = (
            (),
            {},
            [],
            [],
            [],
            [],
        )
        self._exits = []
        self.set_policy()
        self._open()

    def _open(self):
        self.runner = SiteRunner(
            SiteSettings(
                self.folder / "clinic.key", self.folder / "site.yaml", self.state_dir, HUB
            ),
            write_receipt,
        )
        self.hub = self.runner._watchers[HUB] = HubWatcher(
            HUB, self.folder / "clinic.key", None, lambda: None
        )
        monitor = self.runner._monitor
        self._start_process, monitor.start, send = monitor.start, self._start, monitor.send
        monitor.send = lambda name, number, job: send(name, number, job) or self.signals.append(job)

    def _start(self, name, words, *more, job, **options):
        if name != "trial":
            self.started.append(name)
            self.commands.append(words)
        elif "unpack" in words or "env" in words:
            self._start_process(name, words, *more, job=job, **options)
        else:
            try_offer(Path(words[-1]), self.state_dir, None, None)
            self._exits.append((job, Exited(name, 0)))

    def close(self):
        self.runner._monitor.close()
        os.close(self.runner._lock)

    def restart(self):
        self.close()
        self._open()
        self.offer(*self.offers)

    def set_policy(self, **policy):
        (self.folder / "new.yaml").write_text(json.dumps(policy, default=str))
        (self.folder / "new.yaml").replace(self.folder / "site.yaml")

    def offer(self, *offers):
        """Answer a poll, and return the record of the last job."""
        self.runner._code.expire(force=True)  # after a slow scan, the site would skip the next ones
        self.offers, self.hub.answer = offers, (offers, "")
        return self.look()

    def look(self):
        """Let the site download its files and finish its trials, and return the record of the last
        job.
        """
        deadline = time.monotonic() + HANG_SECONDS
        for _ in range(3):
            self.runner._look()
            self.reports.append(self.hub._dump())
            self.hub.downloaded += [
                (one, self.files[one.kind]) for one in self.hub.wanted if one.kind in self.files
            ]
            while self.runner._trials.running:
                assert time.monotonic() < deadline
                exits, self._exits = self._exits or self.runner._monitor.wait(0.05).exits, []
                for job, exited in exits:
                    self.runner._take_exit(self.runner._jobs[job], exited)
        return next(reversed(self.steward.site().jobs), None)

    def approve(self, name="study", **choices):
        self.steward.approve(name, self.steward.job(name).version, "Data Steward", **choices)
        return self.look()

    def end(self, exited, name="study"):
        self.runner._take_exit(self.runner._jobs[self.steward.job(name).id], exited)


@pytest.fixture
def stepped_site(tmp_path):
    site = SteppedSite(tmp_path)
    yield site
    site.close()
