"""A real hub and real sites, whose processes start warm."""

import os

from support import warm
from support.coordinator import FEDCORE
from support.local_federation import HUB, LocalFederation
from support.waiting import eventually


class WarmFederation(LocalFederation):
    def turn_off_sandbox(self):
        """Let the sites' tasks see the files through which a test talks to them."""
        for site in self.sites:
            with (self.folder / site / "site.yaml").open("a") as policy:
                policy.write("sandbox: {enabled: false}\n")

    def start(self, name, *, program=(FEDCORE,), **variables):
        """Start the hub or a site, with further environment variables."""
        words = ["site", "run", "--console-port=0"]
        home = self.folder / name
        if name == HUB:
            words = ["hub", "serve", "--page-port=0"]
            home = self.folder
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = warm.start(
                [*program, *words], cwd=home, env=os.environ | variables, stdout=log, stderr=log
            )
        if name == HUB:
            eventually(self.hub.read_server)  # a site that finds no hub pauses for some seconds

    def start_all(self):
        """Start whatever is not running yet."""
        for name in HUB, *self.sites:
            if name not in self.processes:
                self.start(name)

    def approve_at(self, sites, job):
        """Wait for each site's question, and approve."""
        for site in sites:
            eventually(lambda site=site: self.approve(site, job))
            eventually(lambda site=site: self._has_taken_decisions(site, job))

    def _has_taken_decisions(self, site, job):
        steward = self.steward(site)
        job_id = self.record(site, job).id
        return steward.site().last_decision >= steward.decisions(job_id).last("approved")

    def wait_for_end(self, job):
        """Wait until all sites are done with a job, and return its phase."""
        eventually(lambda: job.current_status().has_ended)
        eventually(lambda: all(self.delivered(site, job) for site in self.sites))
        return job.current_status().phase
