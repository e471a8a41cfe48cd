"""One pass of a site's agent: from its state and what it observes, to a new state and a plan.

A pass can be repeated at any time, so starting is the same as recovering.
"""

from __future__ import annotations

import sys
from bisect import bisect
from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.protocol.reasons import Phase
from fedcore_studies.federation.offers import DELIVERING, QUEUED
from fedcore_studies.federation.site.agent import reporting
from fedcore_studies.federation.site.agent.job_verdict import judge_job
from fedcore_studies.federation.site.agent.lifecycle import ENDED, take_events, take_offers
from fedcore_studies.federation.site.agent.plan import JobProcesses, SitePlan
from fedcore_studies.federation.site.agent.study_verdict import judge_request
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.gate.audit import audit_time
from fedcore_studies.federation.site.records import JobRecord, StudyRecord, checksum

if TYPE_CHECKING:
    from fedcore_studies.federation.site.agent.observation import SiteObservation
    from fedcore_studies.federation.site.records import OfferRecord, SiteRecord
    from fedcore_studies.federation.site.worker_policy import WorkerPolicy


def reconcile(state: SiteRecord, observed: SiteObservation, now: float) -> SitePlan:
    """Decide what a site has to do. ``now`` is in seconds since 1970. No argument is changed."""
    plan = SitePlan(_copy_state(state), now, observed.sequence)

    # 1. Learn what has happened.
    _take_decisions(plan, observed)
    take_events(plan, observed)
    take_offers(plan, observed)
    _list_studies(plan, observed)
    _notice_expiries(plan, observed)

    # 2. Judge the open jobs, oldest first, and choose those that run. Then judge the studies.
    open_jobs = [job for job in plan.state.jobs if not job.has_ended and job.id in plan.offers]
    policies = {job.id: judge_job(plan, observed, job) for job in open_jobs}
    _plan_workers(plan, observed, policies)
    for request in plan.state.requests:
        judge_request(plan, observed, request)

    # 3. Log the verdicts that are new.
    earlier = {record.id: record for record in state.offered}
    for record in [*plan.state.requests, *open_jobs]:
        _show_queue(record, observed)
        _pause_for_fault(record, observed)
        _log_verdict(plan, record, earlier.get(record.id))

    # 4. Let go of the trials and the copies that nothing needs any more.
    _drop_unplanned_trials(plan)
    _keep_copies(plan, observed)

    # 5. Tell the steward and the hubs.
    reporting.describe_site(plan.state, observed)
    reporting.notify_steward(plan)
    for hub_key in plan.state.hub_keys:
        plan.reports[hub_key] = reporting.make_report(plan, observed, hub_key)
        plan.downloads[hub_key] = reporting.list_downloads(plan, observed, hub_key)
    return plan


def _copy_state(state: SiteRecord) -> SiteRecord:
    """Copy each record. The steps assign to their fields, but change no old value in place."""
    copy = state.model_copy()
    copy.jobs = [job.model_copy() for job in state.jobs]
    copy.requests = [request.model_copy() for request in state.requests]
    copy.studies = {name: study.model_copy() for name, study in state.studies.items()}
    return copy


def _take_decisions(plan: SitePlan, observed: SiteObservation) -> None:
    """Log what people have done, even if it changes nothing or the site was stopped."""
    state = plan.state
    records = {record.id: record for record in state.offered}
    entries = observed.decisions.entries
    first_new = bisect(entries, state.last_decision, key=lambda decision: decision.number)
    for decision in entries[first_new:]:
        state.last_decision = decision.number
        if decision.action == "lost":
            _take_loss(plan, observed)
        elif decision.action != "tried":
            details = decision.model_dump(include={"action", "by", "note"})
            details["at"] = audit_time(decision.at)
            for subject in decision.subjects:
                plan.log("decided", records.get(subject), id=subject, **details)


def _take_loss(plan: SitePlan, observed: SiteObservation) -> None:
    """Remember the studies whose counts may now be too low."""
    state = plan.state
    approved = [name for name in state.studies if observed.decisions.on(name).approval]
    state.last_loss = observed.decisions.last_loss
    state.lost_studies = tuple(sorted({*state.lost_studies, *approved, *observed.logged_approvals}))
    plan.log("lost", None)

    # An older store may name copies that have been deleted since, so prepare the data again.
    for job in state.jobs:
        if not job.has_ended:
            job.data = None


def _list_studies(plan: SitePlan, observed: SiteObservation) -> None:
    """Give each job and request a study, and forget the studies of which nothing is left."""
    studies = plan.state.studies
    in_use = set()
    for record in plan.state.offered:
        offer = record.offer
        study_id = record.study_id
        in_use.add(study_id)
        if study_id not in studies:
            name = offer.study.terms.name if offer.study.terms else offer.name
            studies[study_id] = StudyRecord(
                id=study_id, name=name, hub=record.hub.key, namespace=offer.namespace
            )
    for study_id in studies.keys() - in_use:
        has_history = studies[study_id].has_archived_jobs or observed.decisions.on(study_id).history
        if not has_history:
            del studies[study_id]


def _notice_expiries(plan: SitePlan, observed: SiteObservation) -> None:
    """Store that an approval has expired, so that setting the clock back does not renew it."""
    for study in plan.state.studies.values():
        approval = observed.decisions.on(study.id).approval
        if approval is None or approval.offer.study.terms is None:
            continue
        if plan.now >= approval.offer.study.terms.ends_at:
            study.expired_approval = approval.number


def _plan_workers(
    plan: SitePlan, observed: SiteObservation, policies: dict[str, WorkerPolicy | None]
) -> None:
    """Plan the workers of the jobs that have a policy for them, as far as ``maxJobs`` allows."""
    limit = (observed.policy and observed.policy.max_jobs) or sys.maxsize
    active = set(observed.running)
    place_in_line = 0
    for job in sorted(plan.state.jobs, key=_rank):
        # 1. Skip a job that cannot run. One that is running outlasts an outage of its hub.
        policy = policies.get(job.id)
        is_connected = job.hub.key in observed.offers and job.hub.key not in observed.hub_problems
        has_coordinator = job.offer.phase not in {QUEUED, *ENDED}
        if policy is None or not has_coordinator or not (is_connected or job.id in active):
            continue

        # 2. Stay within the limit, which includes preempted jobs that are still stopping.
        place_in_line += 1
        has_room = job.id in active or len(active) < limit
        if place_in_line > limit or not has_room:
            job.verdict.causes = (VerdictCause(CauseKind.BUSY),)
            continue

        # 3. Keep its running workers, and decide whether new ones may start.
        is_reachable = is_connected and job.id not in observed.unreached
        may_start = is_reachable and job.end is None and observed.storage_problem is None
        plan.workers[job.id] = JobProcesses(job, policy, _checksum_setup(job, policy), may_start)
        if may_start:
            active.add(job.id)
            _record_start(plan, job)


def _checksum_setup(job: JobRecord, policy: WorkerPolicy) -> str:
    """Return a checksum that changes whenever the job's workers have to be replaced."""
    offer = job.offer
    address = [job.hub.url, offer.path, offer.coordinator_key, offer.restarts]
    return checksum(offer.spec_sha256, policy, job.data, address, offer.phase == DELIVERING)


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
    study = plan.state.studies[job.study_id]
    study.has_started = True

    # Keep one offer for each spec that has run, with the current one last.
    spec = job.offer.spec_sha256
    if not job.runs or job.runs[-1].spec_sha256 != spec:
        others = [offer for offer in job.runs if offer.spec_sha256 != spec]
        job.runs = (*others, job.offer)

    # List each version of the data that it has read, once.
    use = job.verdict.use
    if use is not None and job.data is not None:
        version = job.data.frozen.version if job.data.frozen else ""
        job.used_data = tuple(dict.fromkeys([*job.used_data, (use.name, version)]))
        study.is_frozen_used |= job.data.frozen == study.frozen


def _show_queue(record: OfferRecord, observed: SiteObservation) -> None:
    """Show that a job which may run, or be tried, is waiting for an allocation."""
    if record.id not in observed.queued:
        return
    reason = f"reason: {printable(observed.queued[record.id])}"
    if not record.causes:
        record.verdict.causes = (VerdictCause(CauseKind.QUEUED, reason),)
    elif record.causes[0].kind is CauseKind.TRYING:
        record.verdict.causes = (VerdictCause(CauseKind.TRIAL_QUEUED, reason),)


def _pause_for_fault(record: OfferRecord, observed: SiteObservation) -> None:
    """Show a fault of the machine as the cause, if nothing else is in the way."""
    problem = observed.storage_problem or observed.job_problems.get(record.id)
    has_consent = record.state == "approved" or "trial" in record.needs
    if has_consent and problem is not None:
        fault = VerdictCause(CauseKind.FAULT, printable(str(problem)), str(problem.public))
        record.verdict.causes = (fault,)


def _log_verdict(plan: SitePlan, record: OfferRecord, earlier: OfferRecord | None) -> None:
    if earlier is not None and (earlier.state, earlier.causes) == (record.state, record.causes):
        return
    plan.log(
        record.state,
        record,
        study=record.study_id,
        causes=[cause.kind for cause in record.causes],
        problem=record.why or None,
        told=record.told or None,
        spec_sha256=record.offer.spec_sha256,
        code_sha256=record.offer.code_sha256 if isinstance(record, JobRecord) else "",
    )


def _drop_unplanned_trials(plan: SitePlan) -> None:
    """Forget the trials that are not going to finish, so that nobody waits for them."""
    for record in plan.state.offered:
        is_planned = record.id in plan.trials or record.id in plan.table_checks
        if record.trial is not None and record.trial.state == "running" and not is_planned:
            record.trial = None


def _keep_copies(plan: SitePlan, observed: SiteObservation) -> None:
    """List the frozen copies of all studies that can still run a job."""
    state = plan.state
    open_jobs = [job for job in state.jobs if not job.has_ended]
    open_ids = {job.id for job in open_jobs}
    live_studies = set()
    for study in state.studies.values():
        decisions = observed.decisions.on(study.id)
        terms = decisions.approval.offer.study.terms if decisions.approval else None
        # A study without terms is a single job, and has that job's ID.
        is_open = study.id in open_ids if terms is None else plan.now < terms.ends_at
        if is_open and study.hub in state.hub_keys and not decisions.declined:
            live_studies.add(study.id)
            if study.frozen is not None:
                plan.copies.append(study.frozen)

    # A job may still read an older copy than its study's.
    for job in open_jobs:
        if job.study_id not in live_studies:
            job.data = None
        elif job.data is not None and job.data.frozen is not None:
            plan.copies.append(job.data.frozen)
