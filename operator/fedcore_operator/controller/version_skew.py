"""Find what a job's spec asks of a coordinator that is too old to know it.

A job keeps its coordinator's image while it runs, so after an upgrade the CRD and the operator may
accept more than that coordinator can read. It would ignore the edit, and fail at its next restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.spec.releases import additions_in, parse_release
from fedcore_operator.api.conditions import ConditionType, is_finished, is_true
from fedcore_operator.api.profiles import find_profile
from fedcore_operator.controller.observation import parse_summary
from fedcore_operator.resources.job_input import coordinator_spec

if TYPE_CHECKING:
    from fedcore.spec import Status
    from fedcore.spec.status import Images
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.controller.observation import Observation


def describe_skew(job: Job, observed: Observation, settings: OperatorSettings) -> str:
    """Return why the job's coordinator cannot take its spec; empty if nothing says so."""
    status = job.status
    additions = additions_in(coordinator_spec(job))
    # A job without images has not started.
    if not additions or status.images is None:
        return ""
    version = _reported_version(status, observed)

    is_stopped = job.spec.suspend or is_finished(status) or is_true(status, ConditionType.SUSPENDED)
    if is_stopped:
        # Its images are chosen again when it goes on. A coordinator about which nothing is known
        # gets the spec like that of a new job, and refuses at its start what it cannot read.
        if not version or _next_image(job, settings) != status.images.coordinator:
            return ""
        advice = "undo the change, or give the job a newer spec.coordinator.image"
    else:
        # The coordinator has already got what was accepted earlier.
        if observed.last_accepted is not None:
            for addition in additions_in(coordinator_spec(observed.last_accepted)):
                additions.pop(addition, None)
        advice = "undo the change, or stop the job and resume it with newer images"

    needs = [
        f"{addition} needs FedCore {release}"
        for addition, release in additions.items()
        if not _is_at_least(version, release)
    ]
    if not needs:
        return ""
    if not version:
        return f"{', '.join(needs)}, and the job's coordinator has yet to report its version"
    return f"{', '.join(needs)}, but the job's coordinator has {version}; {advice}"


def with_images(status: Status, images: Images) -> Status:
    """Return the status with new images, and without the version of a coordinator they replace."""
    summary = status.summary
    keeps_coordinator = status.images is None or status.images.coordinator == images.coordinator
    if summary is not None and not keeps_coordinator:
        summary = summary.model_copy(update={"coordinator_version": None})
    return status.model_copy(update={"images": images, "summary": summary})


def _reported_version(status: Status, observed: Observation) -> str:
    """Return the version of the coordinator in ``status.images``; empty if it is not known."""
    summary = status.summary
    # The last poll reaches the status only after the spec has been judged.
    poll = observed.poll
    if poll is not None and poll.progress.attempt == status.coordinator.attempt:
        summary = parse_summary(poll.progress.summary) or summary
    if summary is None:
        return ""
    return summary.coordinator_version or ""


def _next_image(job: Job, settings: OperatorSettings) -> str | None:
    """Return the coordinator's image if the job went on now; None if its profile is gone."""
    if job.spec.coordinator.image:
        return job.spec.coordinator.image
    profile = find_profile(job, settings.profiles)
    return None if profile is None else profile.coordinator.image


def _is_at_least(version: str, release: str) -> bool:
    reported = parse_release(version)
    needed = parse_release(release)
    assert needed is not None
    return reported is not None and reported >= needed
