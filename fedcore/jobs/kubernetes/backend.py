"""A namespace of a cluster as a place where jobs run; see `fedcore.jobs.interface`."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

from fedcore._util.installation import describe_missing_extension
from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.claims import find_retained_runs, name_other_runs
from fedcore.jobs.kubernetes.explain import explain
from fedcore.jobs.kubernetes.failure_logs import quote_lost_logs, read_lost_logs
from fedcore.jobs.kubernetes.kubectl import Kubectl
from fedcore.jobs.kubernetes.logs import read_logs
from fedcore.jobs.kubernetes.resume import resume, suspend
from fedcore.jobs.kubernetes.run_copy import copy_run, fetch_events, running_coordinator
from fedcore.jobs.kubernetes.series import delete_surplus, read_earlier_jobs
from fedcore.jobs.kubernetes.snapshot import spec_in_effect, take_snapshot
from fedcore.jobs.kubernetes.status_events import events_between
from fedcore.jobs.kubernetes.status_summary import summarize_status
from fedcore.jobs.kubernetes.submit import prepare, prepare_change, stored_draft, submit
from fedcore.jobs.kubernetes.watcher import JobSource, is_at_rest, list_objects
from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.write_report import read_summary
from fedcore.runs.event_reader import read_events
from fedcore.spec.loading import InvalidJobError, check_draft

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from fedcore.jobs.interface import Blocker, LogSelection, Messenger, Remark, RunRequest
    from fedcore.jobs.kubernetes.kubectl import Target
    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.submit import Submission
    from fedcore.protocol.events import Event
    from fedcore.runs.summary import RunSummary
    from fedcore.spec import FederatedJob


class KubernetesBackend:
    """The jobs of a namespace. The extension has a subclass that knows its sites too.

    The cluster is contacted only when it is needed. Leaving a ``with`` block stops the proxy for
    that; otherwise it ends with this process.

    Parameters
    ----------
    target : Target
    messenger : Messenger
    program : str
        What the user has called, ``fedcore`` or ``kubectl fedjob``. Advice is given in its words.
    """

    def __init__(self, target: Target, messenger: Messenger, program: str = "fedcore") -> None:
        self.kubectl = Kubectl(target)
        self._messenger = messenger
        self._program = program

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kubectl.close()

    def submit(self, request: RunRequest) -> KubernetesJob:
        """Create a job, and return once the operator has accepted it."""
        submission = self._prepare(request, self._find_sites)
        metadata = submission.job["metadata"]
        source = self._source(metadata["name"], metadata.get("namespace"))
        if request.keep_jobs is None:
            submit(source, submission)
        else:
            # Nothing is deleted for a job that is refused.
            earlier = read_earlier_jobs(source, submission.job)
            submit(source, submission)
            delete_surplus(source, earlier, request.keep_jobs, submission.job)
        job = self._open_job(source)
        job.on_stored(submission.job)
        return job

    def manifests(self, request: RunRequest) -> str:
        """Return the objects that `submit` would create as YAML, without asking the cluster."""
        return self._prepare(request, find_sites=None).to_yaml()

    def jobs(self) -> list[KubernetesJob]:
        """Return the jobs of the namespace, the newest last."""
        jobs = list_objects(self.kubectl, "federatedjobs")
        jobs.sort(key=lambda job: job["metadata"]["creationTimestamp"])
        return [self._open_job(self._source(job["metadata"]["name"])) for job in jobs]

    def data_versions(self, study: str) -> dict[str, str]:  # noqa: ARG002 - the interface
        """Return nothing, because only sites have versions of their data."""
        return {}

    def find(self, name: str) -> KubernetesJob:
        """Return a job by name, or the newest one for ``latest``.

        A job that was deleted is found by its name or that of its claim, as long as the claim
        exists. Only its files, its summary and the logs of its failed workers can be read. If
        several had the name, it means the newest, and the claims of the others are named.
        """
        source = self._source(name)
        if source.find() is not None:
            return self._open_job(source)
        if name == "latest":
            jobs = self.jobs()
            if jobs:
                return jobs[-1]
        runs = find_retained_runs(source)
        if not runs:
            raise source.not_found()
        retained = runs[0]
        self._messenger.say(f"note: job {retained.name} was deleted; its claim is {retained.claim}")
        name_other_runs(source, runs, retained)
        return self._open_job(source, retained)

    def _open_job(self, source: JobSource, retained: Snapshot | None = None) -> KubernetesJob:
        return KubernetesJob(source, retained)

    def _find_sites(self, namespace: str | None) -> list[str]:  # noqa: ARG002 - for the subclass
        """Return the admitted sites of a namespace."""
        raise JobError(describe_missing_extension("a job with sites"))

    def _prepare(
        self, request: RunRequest, find_sites: Callable[[str | None], Sequence[str]] | None
    ) -> Submission:
        # The user's namespace takes precedence over that of the job file.
        namespace = self.kubectl.target.namespace
        if namespace is not None:
            assignments = (*request.assignments, ("metadata.namespace", namespace))
            request = replace(request, assignments=assignments)
        return prepare(request, find_sites, self._messenger, self._job_names)

    def _job_names(self, namespace: str | None) -> list[str]:
        jobs = list_objects(self._kubectl_for(namespace), "federatedjobs")
        return [job["metadata"]["name"] for job in jobs]

    def _source(self, name: str, namespace: str | None = None) -> JobSource:
        return JobSource(self._kubectl_for(namespace), name, self._messenger, self._program)

    def _kubectl_for(self, namespace: str | None) -> Kubectl:
        """Return the connection to the namespace that a job file names, if any."""
        if namespace in {None, self.kubectl.namespace}:
            return self.kubectl
        return Kubectl(replace(self.kubectl.target, namespace=namespace))


class KubernetesJob:
    """The `fedcore.jobs.interface.JobHandle` of a FederatedJob.

    ``retained`` is what is left of a job that was deleted.
    """

    place: Literal["kubernetes"] = "kubernetes"

    def __init__(self, source: JobSource, retained: Snapshot | None = None) -> None:
        self._source = source
        self._retained = retained
        self._copy_dir: Path | None = None
        """Where the user wants the files, if not in ./runs."""
        self._final_copy: tuple[object, ...] | None = None
        """What identifies the last copy of the files, if the job was at rest at the time."""
        self._has_named_other_runs = False
        self.name = source.name

    def definition(self) -> FederatedJob:
        """Return the job with the spec that the operator has last accepted, if any."""
        job = self._source.get_last()
        job = {**job, "spec": spec_in_effect(job)}
        try:
            return check_draft(stored_draft(job))
        except InvalidJobError as error:
            message = f"job {self.name} is invalid; `{self.command('why')}` has details"
            raise JobError(message, problems=error.problems) from None

    def summary(self) -> RunSummary:
        """Return what the job's status says."""
        if self._retained is not None:
            return read_summary(self.files())
        return summarize_status(take_snapshot(self._source.get_last()), datetime.now(UTC))

    def events(self, *, follow: bool) -> Iterator[Event | None]:
        """Yield the events that the status implies, and None whenever a view should redraw."""
        first = self._source.read()
        snapshots = self._source.follow(first) if follow else [first]
        before = None
        for snapshot in snapshots:
            if snapshot is not before:
                yield from events_between(before, snapshot, datetime.now(UTC))
                before = snapshot
            if follow:
                yield None

    def explain(self) -> list[Remark]:
        """Return the job's state, what blocks it, and whether it can be continued."""
        snapshot = self._source.read()
        remarks = explain(snapshot, datetime.now(UTC), self.command)
        return [*remarks, *quote_lost_logs(self._source, snapshot)]

    def blockers(self) -> list[Blocker]:
        """Return nothing, because only sites can refuse a job."""
        return []

    def logs(self, selection: LogSelection) -> Iterator[str]:
        """Yield lines of the pods' logs, each with the name of its pod in front."""
        if self._retained is not None:
            return read_lost_logs(self._source, self._retained, selection)
        return read_logs(self._source, selection)

    def event_log(self) -> Iterator[Event]:
        """Yield the recorded events. While the job runs, this copies no model."""
        snapshot = self._retained or self._source.read()
        pod = running_coordinator(snapshot)
        if pod is None:
            return read_events(self.files() / EVENTS)
        return fetch_events(self._source, pod)

    def files(self, run_dir: Path | None = None) -> Path:
        """Copy the run directory to this machine, by default to ./runs, and return the copy."""
        snapshot = self._retained or self._source.read()
        # The user may mean an earlier job of this name. For a deleted one, `find` has said so.
        if self._retained is None and not self._has_named_other_runs:
            name_other_runs(self._source, find_retained_runs(self._source), snapshot)
            self._has_named_other_runs = True
        # Later calls use the directory that an earlier one has named.
        if run_dir is not None:
            self._copy_dir = run_dir
        default_dir = Path("runs", f"{snapshot.created:%Y%m%d-%H%M%S}-{snapshot.name}")
        copy_dir = self._copy_dir or default_dir

        # A copy may need a pod. The files of a job at rest change only when it continues.
        attempt = snapshot.status.coordinator.attempt
        copy_identity = (copy_dir.absolute(), snapshot.uid, snapshot.generation, attempt)
        is_up_to_date = copy_identity == self._final_copy and copy_dir.exists()
        if not is_up_to_date:
            copy_run(self._source, snapshot, copy_dir)
            self._final_copy = copy_identity if is_at_rest(snapshot) else None
        return copy_dir

    def stop(self) -> None:
        """Suspend the job, and wait until none of its pods runs."""
        suspend(self._source)

    def can_resume(self) -> bool:
        """Return whether the operator sees a way to continue the job."""
        resumption = take_snapshot(self._source.get_last()).status.resumption
        return resumption is None or resumption.reason != "Impossible"

    def resume(
        self,
        *,
        project: Path | None = None,
        assignments: Sequence[tuple[str, str]] = (),
        upload_data: bool = False,
    ) -> None:
        """Continue a job that is suspended or has ended, with changed files or fields."""
        job = self._source.get()
        changed = prepare_change(job, project, assignments, self._source, upload_data=upload_data)
        resume(self._source, job, changed)
        self.on_stored(changed.job, before=job)

    def on_stored(self, job: dict[str, Any], before: dict[str, Any] | None = None) -> None:
        """Update what depends on the job's manifest, after it was created or has replaced one."""

    def command(self, verb: str, *arguments: str) -> str:
        """Return the shell command that applies a verb to this job."""
        return self._source.command(verb, *arguments)
