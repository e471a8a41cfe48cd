"""A site whose loop runs step by step in the test's process, which plays the hub."""

import json
import time
from pathlib import Path

import pytest

from fedcore.protocol.auth.keys import create_site_key
from fedcore.supervision.monitor import Happened, ProcessMonitor
from fedcore.supervision.supervisor import Exited
from fedcore_studies.federation.console.receipt import write_receipt
from fedcore_studies.federation.site.gate.hub_watcher import HubWatcher
from fedcore_studies.federation.site.inspection import inspect_offer
from fedcore_studies.federation.site.policy import HubAddress
from fedcore_studies.federation.site.runner import SiteRunner
from fedcore_studies.federation.site.settings import SiteSettings
from fedcore_studies.federation.site.steward import Steward
from fedcore_studies.federation.site.trial_process import try_offer
from support.limits import HANG_SECONDS

HUB = HubAddress(
    url="https://fl.example.org", key="ed25519:PUAXw+hDiVqStwqnTRt+vJyYLM8uxJaMwM1V8Sr0Zgw="
)


class SteppedSite:
    """Workers are only listed.

    Trials run in this process, unless they have code from the hub.
    """

    def __init__(self, folder):
        self.folder = folder
        self.state_dir = folder / "state"
        self.steward = Steward(self.state_dir)
        self.offers = ()
        self.seconds = 0
        """The clock by which faults are retried."""
        self.files = {}
        """What the hub provides, by kind."""
        self.tries_here = True
        self.reports = []
        self.started = []
        """Names of the workers that were started. ``commands`` has their arguments."""
        self.commands = []
        self.signals = []
        """For each signal to a worker, the ID of its job."""
        create_site_key(folder / "clinic.key")
        self.set_policy()
        self.open()

    def open(self):
        key = self.folder / "clinic.key"
        settings = SiteSettings(key, self.folder / "site.yaml", self.state_dir)
        self.runner = SiteRunner(settings, write_receipt, lambda: self.seconds)
        self.runner._inspector.process.inspect = inspect_offer
        self.running = set()
        """The job's ID and the name of each worker that has not been ended."""
        self._exits = []

        # This watcher is never started, so it sends nothing.
        self.hub = self.runner._watchers[HUB] = HubWatcher(HUB, key, lambda: None)
        self.runner._processes._warm_launcher = None
        self._monitor = self.runner._processes.monitor
        self._monitor.start = self._start
        self._monitor.send = self._send
        self._monitor.wait = self._wait

    def _start(self, name, words, *more, job, **options):
        if name != "trial":
            self.started.append(name)
            self.commands.append(words)
            self.running.add((job, name))
        elif "unpack" in words or not self.tries_here:
            ProcessMonitor.start(self._monitor, name, words, *more, job=job, **options)
        else:
            exit_code = try_offer(Path(words[-1]), self.state_dir, None)
            self._exits.append((job, Exited(name, exit_code)))

    def _send(self, name, number, job):
        if not ProcessMonitor.send(self._monitor, name, number, job):
            self.signals.append(job)

    def _wait(self, seconds):
        if self._exits:
            return Happened(0, [self._exits.pop(0)])
        return ProcessMonitor.wait(self._monitor, seconds)

    def close(self):
        self.runner.close()

    def restart(self):
        self.close()
        self.open()
        self.offer(*self.offers)

    def set_policy(self, **policy):
        policy.setdefault("sandbox", {"enabled": False})  # quick tests need no bubblewrap
        policy.setdefault("hubs", [{"url": HUB.url, "key": HUB.key}])
        (self.folder / "new.yaml").write_text(json.dumps(policy, default=str))
        (self.folder / "new.yaml").replace(self.folder / "site.yaml")

    def launcher(self, *command):
        """Return that section of a policy."""
        return {"command": command or ["env"], "folder": self.folder}

    def offer(self, *offers):
        """Answer a poll, and return the record of the last job."""
        self.offers = offers
        self.hub.answer = (offers, "")
        return self.look()

    def look(self):
        """Let the site come to rest, and return its last job's record."""
        self.settle()
        return next(reversed(self.steward.site().jobs), None)

    def settle(self):
        """Let the site finish its inspections, downloads, copies and trials."""
        runner = self.runner
        self.seconds += 60
        deadline = time.monotonic() + HANG_SECONDS
        while time.monotonic() < deadline:
            before = runner._plan.state
            was_checking = runner._launcher_check.is_running
            runner.step()
            is_checking = was_checking or runner._launcher_check.is_running
            if not runner._inspector.is_busy:
                self.reports.append(self.hub._dump())
            available = [file for file in self.hub.wanted if file.kind in self.files]
            self.hub.downloaded += [(file, self.files[file.kind]) for file in available]
            if (
                runner._trials.running
                or runner._preparation
                or runner._inspector.is_busy
                or is_checking
            ):
                runner.wait(0.05)
            elif runner._plan.state == before and not available and not runner._events:
                return
        raise TimeoutError("the site does not come to rest")

    def approve(self, name="study", **choices):
        self.steward.approve(name, self.steward.record(name).version, "Data Steward", **choices)
        return self.look()

    def end(self, exited, name="study"):
        """Let a running worker exit."""
        job_id = self.steward.job(name).id
        self.running.remove((job_id, exited.name))
        self._exits.append((job_id, exited))
        self.runner.wait(0)


@pytest.fixture
def stepped_site(tmp_path):
    site = SteppedSite(tmp_path)
    yield site
    site.close()
