"""A series: the jobs of a namespace that have the same ``metadata.generateName``.

``submit --keep-jobs`` runs one job of a series at a time and deletes the older ones, so that a
CronJob needs no logic of its own.
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING, Any

from fedcore.jobs.errors import JobError
from fedcore.jobs.kubernetes.snapshot import take_snapshot
from fedcore.jobs.kubernetes.watcher import list_objects
from fedcore.spec.field_types import MAX_JOB_NAME_LENGTH
from fedcore.spec.model_source import JobModel, parse_job_model

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.jobs.kubernetes.snapshot import Snapshot
    from fedcore.jobs.kubernetes.watcher import JobSource

_SUFFIX_LENGTH = 5
_SUFFIX_CHARACTERS = "bcdfghjklmnpqrstvwxz23456789"
"""Without vowels, a suffix spells no word."""


def generate_name(prefix: str) -> str:
    """Return a prefix with a random suffix, as the API server would for ``generateName``.

    The name is needed before the job is created, because its spec names its ConfigMaps.
    """
    suffix = "".join(secrets.choice(_SUFFIX_CHARACTERS) for _ in range(_SUFFIX_LENGTH))
    return prefix[: MAX_JOB_NAME_LENGTH - _SUFFIX_LENGTH] + suffix


def read_earlier_jobs(source: JobSource, job: Mapping[str, Any]) -> list[Snapshot]:
    """Return the jobs of the series to which a new job will belong.

    Raises
    ------
    JobError
        The job belongs to no series, or an earlier job has not ended.
    """
    prefix = job["metadata"].get("generateName")
    if not prefix:
        raise JobError(
            "--keep-jobs applies to jobs with the same metadata.generateName; set that in the job "
            "file instead of metadata.name"
        )
    earlier = [
        take_snapshot(other)
        for other in list_objects(source.kubectl, "federatedjobs")
        if other["metadata"].get("generateName") == prefix
    ]
    for other in earlier:
        if other.end is None:
            raise JobError(
                f"job {other.name} has not ended, so no new job was submitted; let it end, or "
                "delete it"
            )
    return [other for other in earlier if not other.deleting]


def find_surplus(earlier: Sequence[Snapshot], keep: int, initial_weights: str | None) -> list[str]:
    """Return the names of the earlier jobs that are not needed any more, the oldest first."""
    by_age = sorted(earlier, key=lambda job: (job.created, job.name))
    kept = {job.name for job in by_age[::-1][:keep]}

    # The last good model stays until there is another, however many jobs fail meanwhile.
    successes = [job for job in by_age if job.condition("Complete") is not None]
    series = JobModel("*", is_best=False)
    good = [job for job in successes if series.accepts(job.status.summary)]
    kept.update(_find_last(jobs).name for jobs in (successes, good) if jobs)

    # The new job may start from an older one, which it has yet to read.
    start_model = parse_job_model(initial_weights)
    if start_model is not None:
        kept.add(start_model.name)
    return [job.name for job in by_age if job.name not in kept]


def _find_last(jobs: Sequence[Snapshot]) -> Snapshot:
    return max(jobs, key=lambda job: (job.status.completion_time, job.created, job.name))


def delete_surplus(
    source: JobSource, earlier: Sequence[Snapshot], keep: int, job: Mapping[str, Any]
) -> None:
    """Delete the jobs that a new one has made surplus. A failure to do so is only a warning."""
    for name in find_surplus(earlier, keep, job["spec"]["task"].get("initialWeights")):
        try:
            source.kubectl.delete_job(name)
        except JobError as error:
            source.messenger.say(f"warning: cannot delete the earlier job {name}: {error}")
        else:
            source.messenger.say(f"deleted the earlier job {name}")
