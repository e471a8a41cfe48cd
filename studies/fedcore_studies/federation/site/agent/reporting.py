"""What a site's agent tells the hubs and the steward after a pass."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore_studies.federation.offers import (
    MAX_JOBS,
    MAX_NOTE_CHARS,
    SiteReport,
    UnreadableOffer,
    qualify_study,
)
from fedcore_studies.federation.site.causes import CauseKind
from fedcore_studies.federation.site.gate.hub_watcher import WantedFile
from fedcore_studies.federation.site.records import MAX_MESSAGE_CHARS, JobRecord

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore_studies.federation.offers import SiteState
    from fedcore_studies.federation.site.agent.observation import SiteObservation
    from fedcore_studies.federation.site.agent.plan import SitePlan
    from fedcore_studies.federation.site.records import OfferRecord, SiteRecord

_RESULTS_SECONDS = 30.0
"""For this long after a job's end, its coordinator may be waiting to hand over the results."""
_SHOWN_UNREADABLE = 20


def describe_site(state: SiteRecord, observed: SiteObservation) -> None:
    """Record what the console and the commands show of the policy and the hubs."""
    policy = observed.policy
    if policy is None:
        return
    state.datasets = policy.datasets
    state.reviewers = policy.code_reviewers
    state.audit = str(policy.audit)
    state.hubs = {}
    state.unreadable = ()
    for hub in policy.hubs:
        problem = observed.hub_problems.get(hub.key, "")
        if problem or hub.key in observed.offers:
            state.hubs[hub.url] = printable(problem)[:MAX_MESSAGE_CHARS]
        state.unreadable += _list_unreadable(observed, hub.key)[:_SHOWN_UNREADABLE]


def _list_unreadable(observed: SiteObservation, hub_key: str) -> tuple[UnreadableOffer, ...]:
    offers = observed.offers.get(hub_key, ())
    return tuple(offer for offer in offers if isinstance(offer, UnreadableOffer))


def notify_steward(plan: SitePlan) -> None:
    """Tell the steward of each question once, however many jobs wait for its answer."""
    state = plan.state
    questions: list[str] = []
    for record in state.offered:
        questions += _list_questions(record, state.studies[record.study_id].name)
    if state.unreadable:
        questions.append("A hub offers something that needs another version of FedCore.")
    distinct = tuple(dict.fromkeys(questions))
    plan.notices += [question for question in distinct if question not in state.questions]
    state.questions = distinct


def _list_questions(record: OfferRecord, study: str) -> Iterator[str]:
    kind = "job" if isinstance(record, JobRecord) else "study"
    subject = f"The {kind} {record.qualified_name}"
    needs = record.needs
    if "study" in needs:
        yield f"The study {study} needs an approval."
    elif "approval" in needs:
        yield f"{subject} needs an approval."
    if "review" in needs:
        yield f"The code of the study {study} needs a review."
    kinds = {cause.kind for cause in record.causes}
    if CauseKind.NO_LAUNCHER in kinds:
        yield "The site's launcher does not work."
    elif CauseKind.PACKAGE_MISSING in kinds:
        yield f"{subject} requires packages that are not installed."
    elif "repair" in needs:
        yield f"{subject} does not work with the site's data."
    if record.state == "refused" and record.verdict.differences:
        yield f"{subject} exceeds the terms of the study {study}."


def make_report(plan: SitePlan, observed: SiteObservation, hub_key: str) -> SiteReport:
    """Return what a hub is told, and log any new note in it."""
    report = SiteReport(studies=_list_data_versions(plan, observed, hub_key))
    for unreadable in _list_unreadable(observed, hub_key):
        report.states[unreadable.uid] = "refused"
        report.refused[unreadable.uid] = unreadable.problem
    requests = [record for record in plan.state.requests if record.hub.key == hub_key]
    for record in [*requests, *_list_offered_jobs(plan, hub_key)][-MAX_JOBS:]:
        _add_to_report(plan, observed, record, report)
        if isinstance(record, JobRecord) and report.states[record.offer.uid] == "refused":
            report.restarts[record.offer.uid] = record.offer.restarts
    return report


def list_downloads(plan: SitePlan, observed: SiteObservation, hub_key: str) -> list[WantedFile]:
    """Return the files that a hub is asked for."""
    if hub_key not in observed.offers:
        return []
    downloads = []
    for job in _list_offered_jobs(plan, hub_key):
        if _lacks_results(job, observed):
            is_urgent = abs(plan.now - (job.ended_at or 0.0)) < _RESULTS_SECONDS
            downloads.append(WantedFile(job.id, "results", plan.offers[job.id], is_urgent))
        elif "archive" in job.needs:
            downloads.append(WantedFile(job.id, "project", job.offer))
    return downloads


def _list_offered_jobs(plan: SitePlan, hub_key: str) -> list[JobRecord]:
    return [job for job in plan.state.jobs if job.hub.key == hub_key and job.id in plan.offers]


def _list_data_versions(plan: SitePlan, observed: SiteObservation, hub_key: str) -> dict[str, str]:
    """Return the version of each started study's frozen data, or "" if that is about to change.

    From it, an organizer sees that stored results are stale.
    """
    studies = plan.state.studies.values()
    started = [study for study in studies if study.hub == hub_key and study.has_started]
    versions = {}
    for study in started[-MAX_JOBS:]:
        is_refresh_due = observed.decisions.on(study.id).last("refreshed") > study.frozen_after
        # A new copy stays secret until a job uses it: that it could be made depends on the records.
        version = ""
        if study.frozen is not None and study.is_frozen_used and not is_refresh_due:
            version = study.frozen.version
        versions[qualify_study(study.namespace, study.name)] = version
    return versions


def _add_to_report(
    plan: SitePlan, observed: SiteObservation, record: OfferRecord, report: SiteReport
) -> None:
    """Add the state of a job or a study's request, with the details that its hub may know."""
    uid = record.offer.uid
    verdict = record.verdict
    report.states[uid] = _state_for_hub(record, observed)
    # A verdict can depend on the data, so it leaves only once it has been logged and counted.
    if observed.storage_problem is not None:
        if record.state not in {"ended", "declined"}:
            report.states[uid] = "paused"
            report.refused[uid] = str(observed.storage_problem.public)
        return

    # The note says what is withheld, and has the steward's message. Each new one is logged.
    message = observed.decisions.on(record.id).note or observed.decisions.on(record.study_id).note
    note = printable(f"{verdict.withheld} {message}".strip())[:MAX_NOTE_CHARS]
    if note != record.note:
        record.note = note
        plan.log("told", record, note=note, names_withheld=bool(verdict.withheld))
    if note:
        report.notes[uid] = note

    # `told` is the public wording of why it does not run.
    if record.told:
        report.refused[uid] = record.told
    if any(cause.is_final for cause in record.causes):
        report.final[uid] = True
    if verdict.jobs_left is not None:
        report.jobs_left[uid] = verdict.jobs_left
    if isinstance(record, JobRecord) and record.data and record.data.frozen:
        takes_part = record.state == "approved" or record.started_at is not None
        if takes_part:
            report.data[uid] = record.data.frozen.version


def _state_for_hub(record: OfferRecord, observed: SiteObservation) -> SiteState:
    state = record.state
    if state == "approved":
        return "ready"
    if state != "ended":
        return state
    assert isinstance(record, JobRecord)
    return _state_after_end(record, observed)


def _state_after_end(job: JobRecord, observed: SiteObservation) -> SiteState:
    # Until the hub reports the end, it may still have the final model for this site.
    is_confirmed = job.end is not None and job.end.is_confirmed
    is_delivered = is_confirmed or job.has_asked_for_model or job.id in observed.with_model
    if is_delivered and not _lacks_results(job, observed):
        return "done"
    return "waiting" if job.started_at is None else "ready"


def _lacks_results(job: JobRecord, observed: SiteObservation) -> bool:
    has_taken_part = job.has_ended and job.started_at is not None
    return has_taken_part and job.id not in observed.with_results
