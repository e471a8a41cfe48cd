"""One pass of a site's agent: from its state and what it observes, to a new state and a plan.

A pass can be repeated at any time, so starting is the same as recovering.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.federation.offers import (
    DELIVERING,
    MAX_JOBS,
    MAX_NOTE_CHARS,
    MAX_REASON_CHARS,
    QUEUED,
    SiteReport,
    qualify_study,
)
from fedcore.federation.site.agent.lifecycle import ENDED, take_events, take_offers
from fedcore.federation.site.agent.plan import JobProcesses, SitePlan
from fedcore.federation.site.agent.verdict import judge
from fedcore.federation.site.gate.audit import audit_time
from fedcore.federation.site.gate.hub_watcher import WantedFile
from fedcore.federation.site.records import MAX_MESSAGE_CHARS, StudyRecord, checksum
from fedcore.protocol.reasons import Phase

if TYPE_CHECKING:
    from collections.abc import Iterator

    from fedcore.federation.offers import SiteState
    from fedcore.federation.site.agent.observation import SiteObservation
    from fedcore.federation.site.agent.verdict import JobVerdict
    from fedcore.federation.site.records import JobRecord, SiteRecord

_RESULTS_SECONDS = 30.0
"""For this long after a job's end, its coordinator may be waiting to hand over the results."""
_BUSY = "it is waiting for the site's other jobs to end"


def reconcile(state: SiteRecord, observed: SiteObservation, now: float) -> SitePlan:
    """Decide what a site has to do. ``now`` is in seconds since 1970. No argument is changed."""
    # The steps assign to the fields of these copies, but never change a field's value in place.
    jobs = [job.model_copy() for job in state.jobs]
    studies = {name: study.model_copy() for name, study in state.studies.items()}
    plan = SitePlan(state.model_copy(update={"jobs": jobs, "studies": studies}), now)

    # 1. Learn what has happened.
    _notice_lost_decisions(plan, observed)
    _log_decisions(plan, observed)
    take_events(plan, observed)
    take_offers(plan, observed)
    _list_studies(plan, observed)

    # 2. Judge the open jobs, oldest first, and choose those that run.
    open_jobs = [job for job in jobs if job.state != "ended" and job.id in plan.offers]
    verdicts = {job.id: judge(plan, observed, job) for job in open_jobs}
    busy = _plan_workers(plan, observed, verdicts)
    for job in open_jobs:
        _set_state(plan, observed, job, verdicts[job.id], is_busy=job.id in busy)
    for job in jobs:
        if job.id not in plan.trials:
            _settle_trial(job, observed)

    # 3. Delete the data of studies that have ended, and tell the steward and the hubs.
    _keep_copies(plan, observed)
    _notify(plan, open_jobs)
    _report(plan, observed)
    _describe_site(plan.state, observed)
    return plan


def _describe_site(state: SiteRecord, observed: SiteObservation) -> None:
    """Record what the console and the commands show of the policy and the hubs."""
    policy = observed.policy
    if policy is None:
        return
    state.datasets = policy.datasets
    state.reviewers = policy.code_reviewers
    state.audit = str(policy.audit)
    state.hubs = {}
    for hub in policy.hubs:
        problem = observed.hub_problems.get(hub.key, "")
        if problem or hub.key in observed.offers:
            state.hubs[hub.url] = printable(problem)[:MAX_MESSAGE_CHARS]


def _notice_lost_decisions(plan: SitePlan, observed: SiteObservation) -> None:
    """Void all approvals if a decision has vanished, since it may have been a withdrawal."""
    if observed.decisions is None:
        return
    state = plan.state
    for subject, logged in state.audited.items():
        remaining = len(observed.decisions_on(subject).history)
        if remaining < logged:
            state.records_lost_at = plan.now
            state.audited = state.audited | {subject: remaining}


def _log_decisions(plan: SitePlan, observed: SiteObservation) -> None:
    """Log what people have done, even if it changes nothing or the site was stopped."""
    state = plan.state
    jobs = {job.id: job for job in state.jobs}
    for subject, decisions in (observed.decisions or {}).items():
        for entry in decisions.history[state.audited.get(subject, 0) :]:
            details = entry.model_dump(include={"action", "by", "note"})
            plan.log("decided", jobs.get(subject), id=subject, at=audit_time(entry.at), **details)
            state.audited = state.audited | {subject: len(decisions.history)}


def _list_studies(plan: SitePlan, observed: SiteObservation) -> None:
    """Give each job a study, and forget the studies of which nothing is left."""
    studies = plan.state.studies
    in_use = set()
    for job in plan.state.jobs:
        offer = job.offer
        study_id = job.study_id
        in_use.add(study_id)
        if study_id not in studies:
            name = offer.study.terms.name if offer.study.terms else offer.name
            studies[study_id] = StudyRecord(
                id=study_id, name=name, hub=job.hub.key, namespace=offer.namespace
            )
    if observed.decisions is not None:
        for study_id in studies.keys() - in_use - observed.decisions.keys():
            if not studies[study_id].bookings:
                del studies[study_id]


def _plan_workers(
    plan: SitePlan, observed: SiteObservation, verdicts: dict[str, JobVerdict]
) -> set[str]:
    """Plan the workers of the approved jobs, and return those that ``maxJobs`` keeps waiting."""
    limit = (observed.policy and observed.policy.max_jobs) or sys.maxsize
    active = set(observed.running)
    busy: set[str] = set()
    for job in sorted(plan.state.jobs, key=_rank):
        offer = job.offer
        policy = verdicts[job.id].policy if job.id in verdicts else None
        is_connected = job.hub.key in observed.offers and job.hub.key not in observed.hub_problems
        has_coordinator = offer.phase not in {QUEUED, *ENDED}
        if policy is None or not has_coordinator or not (is_connected or job.id in active):
            continue
        # A job that has to make room may need some time to stop.
        if len(plan.workers) + len(busy) >= limit or (
            job.id not in active and len(active) >= limit
        ):
            busy.add(job.id)
            continue

        is_reachable = is_connected and job.id not in observed.unreached
        may_start = is_reachable and job.end is None and observed.storage_problem is None
        address = [job.hub.url, offer.path, offer.coordinator_key, offer.restarts]
        subject = checksum(job.booking, policy, job.data, address, offer.phase == DELIVERING)
        plan.workers[job.id] = JobProcesses(job, policy, subject, may_start)
        if may_start:
            active.add(job.id)
            _record_start(plan, job)
    return busy


def _rank(job: JobRecord) -> tuple[bool, bool, float, str]:
    """Return a job's place under ``maxJobs``.

    All sites must agree on it, or each could hold a job that waits for another.
    """
    offer = job.offer
    is_under_way = offer.phase in {Phase.RUNNING, DELIVERING}
    return bool(offer.pending), not is_under_way, offer.submitted, offer.uid


def _record_start(plan: SitePlan, job: JobRecord) -> None:
    """Put a job into the site's history, before anything leaves."""
    job.started_at = job.started_at or plan.now
    plan.state.studies[job.study_id].has_started = True
    if not job.runs or job.runs[-1].terms != job.offer.terms:
        others = [offer for offer in job.runs if offer.terms != job.offer.terms]
        job.runs = (*others, job.offer)
    if job.use is not None and job.data is not None:
        version = job.data.frozen.version if job.data.frozen else ""
        job.used_data = tuple(dict.fromkeys([*job.used_data, (job.use.name, version)]))


def _set_state(
    plan: SitePlan, observed: SiteObservation, job: JobRecord, verdict: JobVerdict, *, is_busy: bool
) -> None:
    """Record a verdict, and log it if it is new."""
    problem = observed.storage_problem or observed.worker_problems.get(job.id)
    has_consent = verdict.state == "approved" or "trial" in verdict.needs
    if has_consent and problem is not None:
        verdict = verdict._replace(state="paused", why=str(problem), told=str(problem.public))
    elif is_busy:
        verdict = verdict._replace(why=_BUSY, told=_BUSY)

    why = printable(verdict.why)[:MAX_MESSAGE_CHARS]
    is_new = (verdict.state, why) != (job.state, job.why)
    job.state = verdict.state
    job.why = why
    job.told = printable(verdict.told)[:MAX_REASON_CHARS]
    job.needs = verdict.needs
    job.withheld = verdict.withheld
    if is_new:
        plan.log(
            job.state,
            job,
            study=job.study_id,
            problem=why or None,
            told=job.told or None,
            spec_sha256=job.offer.spec_sha256,
            code_sha256=job.offer.code_sha256,
        )


def _settle_trial(job: JobRecord, observed: SiteObservation) -> None:
    """Note that a job's trial is not going to run, so that nobody waits for it."""
    if job.trial is not None and job.trial.state == "running":
        job.trial = None
    requested_at = observed.decisions_on(job.id).trial_requested_at
    is_answered = job.trial is not None and job.trial.at >= requested_at
    if not is_answered and "trial" not in job.needs:
        job.trial_refused_at = requested_at


def _keep_copies(plan: SitePlan, observed: SiteObservation) -> None:
    """List the frozen copies of all studies that can still run a job."""
    state = plan.state
    open_jobs = [job for job in state.jobs if job.state != "ended"]
    open_ids = {job.id for job in open_jobs}
    lasting = set()
    for study in state.studies.values():
        decisions = observed.decisions_on(study.id)
        terms = decisions.approval.offer.study.terms if decisions.approval else None
        goes_on = study.id in open_ids if terms is None else plan.now < terms.ends_at
        goes_on &= study.hub in state.hub_keys
        # A damaged record of approvals may be restored.
        if (goes_on and not decisions.declined) or observed.decisions is None:
            lasting.add(study.id)
            if study.frozen is not None:
                plan.copies.append(study.frozen)
    for job in open_jobs:
        if job.study_id not in lasting:
            job.data = None
        elif job.data is not None and job.data.frozen is not None:
            plan.copies.append(job.data.frozen)


def _notify(plan: SitePlan, open_jobs: list[JobRecord]) -> None:
    """Tell the steward of each question once, however many jobs wait for its answer."""
    questions = [
        question
        for job in open_jobs
        for question in _list_questions(job, plan.state.studies[job.study_id].name)
    ]
    distinct = tuple(dict.fromkeys(questions))
    plan.notices += [question for question in distinct if question not in plan.state.questions]
    plan.state.questions = distinct


def _list_questions(job: JobRecord, study: str) -> Iterator[str]:
    if "study" in job.needs:
        yield f"The study {study} needs an approval."
    elif "approval" in job.needs:
        yield f"The job {job.qualified_name} needs an approval."
    if "review" in job.needs:
        yield f"The code of the study {study} needs a review."
    if "repair" in job.needs:
        yield f"The job {job.qualified_name} does not work with the site's data."
    if job.state == "refused" and job.differences:
        yield f"The job {job.qualified_name} exceeds the terms of the study {study}."


def _report(plan: SitePlan, observed: SiteObservation) -> None:
    """Plan what each hub is told, and which files it is asked for."""
    for hub_key in plan.state.hub_keys:
        jobs = [job for job in plan.state.jobs if job.hub.key == hub_key and job.id in plan.offers]
        report = plan.reports[hub_key] = SiteReport(studies=_data_versions(plan, observed, hub_key))
        downloads = plan.downloads[hub_key] = []
        for job in jobs[-MAX_JOBS:]:
            _report_job(plan, observed, job, report)
            if hub_key not in observed.offers:
                continue
            if _lacks_results(job, observed):
                is_urgent = plan.now < (job.ended_at or 0.0) + _RESULTS_SECONDS
                downloads.append(WantedFile(job.id, "results", plan.offers[job.id], is_urgent))
            elif "archive" in job.needs:
                downloads.append(WantedFile(job.id, "project", job.offer))


def _data_versions(plan: SitePlan, observed: SiteObservation, hub_key: str) -> dict[str, str]:
    """Return `SiteReport.studies`, from which an organizer sees that stored results are stale."""
    # Whether a new copy could be made depends on the records, so only a job may reveal it.
    used = {version for job in plan.state.jobs for _, version in job.used_data}
    versions = {}
    for study in list(plan.state.studies.values())[-MAX_JOBS:]:
        if study.hub != hub_key or not study.has_started:
            continue
        version = study.frozen.version if study.frozen else ""
        is_refreshed = study.frozen_at < observed.decisions_on(study.id).last_time("refreshed")
        versions[qualify_study(study.namespace, study.name)] = (
            version if version in used and not is_refreshed else ""
        )
    return versions


def _report_job(
    plan: SitePlan, observed: SiteObservation, job: JobRecord, report: SiteReport
) -> None:
    uid = job.offer.uid
    report.states[uid] = _state_for_hub(job, observed)
    # A verdict can depend on the data, so it leaves only once it has been logged and counted.
    if observed.storage_problem is not None:
        if job.state not in {"ended", "declined"}:
            report.states[uid] = "paused"
            report.refused[uid] = str(observed.storage_problem.public)
        return

    message = observed.decisions_on(job.id).note or observed.decisions_on(job.study_id).note
    note = printable(f"{job.withheld} {message}".strip())[:MAX_NOTE_CHARS]
    if note != job.note:
        job.note = note
        plan.log("told", job, note=note, names_withheld=bool(job.withheld))
    if note:
        report.notes[uid] = note
    if job.told:
        report.refused[uid] = job.told
    takes_part = job.state == "approved" or job.started_at is not None
    if takes_part and job.data is not None and job.data.frozen is not None:
        report.data[uid] = job.data.frozen.version


def _state_for_hub(job: JobRecord, observed: SiteObservation) -> SiteState:
    if job.state == "approved":
        return "ready"
    if job.state != "ended":
        return job.state
    # Until the hub reports the end, it may still have the final model for this site.
    is_confirmed = job.end is not None and job.end.is_confirmed
    is_delivered = is_confirmed or job.has_asked_for_model or job.id in observed.with_model
    if is_delivered and not _lacks_results(job, observed):
        return "done"
    return "waiting" if job.started_at is None else "ready"


def _lacks_results(job: JobRecord, observed: SiteObservation) -> bool:
    has_taken_part = job.state == "ended" and job.started_at is not None
    return has_taken_part and job.id not in observed.with_results
