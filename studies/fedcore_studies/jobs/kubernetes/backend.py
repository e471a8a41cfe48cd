"""A namespace whose jobs can have sites, which reach them through the cluster's gateway."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedcore._util.text import count, one_line
from fedcore.jobs.errors import JobError
from fedcore.jobs.interface import Blocker, Remark
from fedcore.jobs.kubernetes.backend import KubernetesBackend, KubernetesJob
from fedcore.spec import Spec, StudySpec
from fedcore_studies.jobs.kubernetes.sites import NamespaceSites, admitted_sites, read_site_statuses
from fedcore_studies.jobs.kubernetes.studies import amend_request, read_study, request_study
from fedcore_studies.jobs.preparation import describe_new_review

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource
    from fedcore_studies.federation.standing import StudyOverview


class GatewayBackend(KubernetesBackend, NamespaceSites):
    """The jobs, the sites and the studies of a namespace."""

    def data_versions(self, study: str) -> dict[str, str]:
        """Return what the sites have last told the gateway."""
        statuses = read_site_statuses(self.kubectl).items()
        return {site: status.studies[study] for site, status in statuses if study in status.studies}

    def members(self) -> list[str]:
        """Return the names of the sites that are admitted."""
        return admitted_sites(self.kubectl)

    def request_study(self, study: StudySpec) -> str:
        """Create or update a FederatedStudy, and return the UID of its request."""
        return request_study(self.kubectl, study)

    def read_study(self, name: str) -> StudyOverview:
        """Return what the sites have last told the gateway about a FederatedStudy."""
        return read_study(self.kubectl, name)

    def _open_job(self, source: JobSource, retained: Snapshot | None = None) -> KubernetesJob:
        return GatewayJob(source, retained)

    def _find_sites(self, namespace: str | None) -> list[str]:
        return admitted_sites(self._kubectl_for(namespace))


class GatewayJob(KubernetesJob):
    """A FederatedJob that may have sites and a study."""

    def explain(self) -> list[Remark]:
        """Return the job's state, what blocks it, and how many jobs its study has left."""
        remarks = super().explain()
        with suppress(JobError):  # the job may be invalid, or the user may not list sites
            remarks += map(Remark, self._describe_jobs_left())
        return remarks

    def _describe_jobs_left(self) -> Iterator[str]:
        study = self.definition().spec.study
        if study is None or study.terms is None:
            return
        name = study.terms.name
        for site, status in read_site_statuses(self._source.kubectl).items():
            if name in status.jobs_left:
                yield f"The study {name} has {count(status.jobs_left[name], 'job')} left at {site}"

    def blockers(self) -> list[Blocker]:
        """Return the sites that have told the gateway why they are not taking part."""
        return [
            Blocker(f"{site}: {one_line(refusal.reason)}", is_refusal=refusal.state != "waiting")
            for site, status in read_site_statuses(self._source.kubectl).items()
            for refusal in status.refused
            if refusal.job == self.name
        ]

    def on_stored(self, job: dict[str, Any], before: dict[str, Any] | None = None) -> None:
        """Update the request of the job's study. The job runs already, so a failure only warns."""
        if before is not None:
            specs = [Spec.model_validate(version["spec"]) for version in (before, job)]
            if note := describe_new_review(*specs):
                self._source.messenger.say(note)
        study = job["spec"].get("study")
        # Resuming an old job as it was must not undo a later amendment.
        if before is not None and study == before["spec"].get("study"):
            return
        try:
            amend_request(self._source.kubectl, StudySpec.model_validate(study or {}))
        except JobError as error:
            warning = f"warning: the FederatedStudy, if any, was not updated: {error}"
            self._source.messenger.say(warning)
