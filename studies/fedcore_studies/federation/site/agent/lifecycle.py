"""Follow a site's jobs from their first offer to their end, and through continuations.

These steps change the plan's copy of the state. None of them allows a job anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import printable
from fedcore.client.exit_status import ExitReason, PublicCause, after_stop
from fedcore.protocol.reasons import Phase
from fedcore_studies.federation.offers import DELIVERING, MAX_OPEN_OFFERS, Offer, StudyRequest
from fedcore_studies.federation.site.agent.observation import (
    DataPrepared,
    ReportWritten,
    SiteWorkerEnded,
    TrialEnded,
)
from fedcore_studies.federation.site.agent.plan import FullQuota
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.inspection import (
    Inspection,
    WantedInspection,
    has_expressions,
    inspect_offer,
    inspection_key,
)
from fedcore_studies.federation.site.records import (
    MAX_MESSAGE_CHARS,
    Hold,
    JobRecord,
    RecordedEnd,
    StudyRequestRecord,
    checksum,
)

if TYPE_CHECKING:
    from fedcore.supervision.supervisor import Exited
    from fedcore_studies.federation.site.agent.observation import SiteObservation
    from fedcore_studies.federation.site.agent.plan import SitePlan
    from fedcore_studies.federation.site.policy import HubAddress
    from fedcore_studies.federation.site.records import OfferRecord, TrialOutcome

ENDED = {Phase.SUCCEEDED, Phase.FAILED}
MAX_CHANGES_PER_DAY = 1000
"""How many offers one namespace of a hub may make or change in a day. Each is logged."""
_QUOTAS_PER_HUB = 10
"""A hub can invent namespaces, so all of them together get only this many times as much."""
KEPT_EXCESSES = 20
"""How many jobs beyond their terms a site keeps for its steward once they are no longer offered."""
_DAY_SECONDS = 86_400
_PRIVATE_ATTEMPTS = 3
"""How often a worker may spend privacy budget on one round before a steward is asked."""


def job_id(hub_key: str, offer: Offer) -> str:
    """Return a job's ID at this site. In another study, or from another hub, it is another job."""
    study = offer.study.terms and offer.study.terms.name
    return f"{offer.name}-{checksum(hub_key, offer.namespace, study, offer.uid)[:16]}"


def request_id(hub_key: str, request: StudyRequest) -> str:
    """Return the ID of a study's request at this site. An amendment is another request."""
    study = request.study.model_dump(mode="json", exclude_defaults=True)
    return f"{request.name}-{checksum(hub_key, request.namespace, study)[:16]}"


def require_inspection(
    plan: SitePlan, observed: SiteObservation, record: OfferRecord
) -> Inspection:
    """Return the inspection of an offer. If there is none yet, plan it, and return an obstacle."""
    offer = record.offer
    key = inspection_key(offer)
    if record.inspection is not None and record.inspection.key == key:
        return record.inspection
    # Only expressions are costly enough to need another process.
    if not has_expressions(offer):
        return inspect_offer(offer)

    plan.inspections[key] = WantedInspection(record.hub.key, offer)
    if key not in observed.inspections:
        return Inspection(key=key, obstacle=VerdictCause(CauseKind.NOT_INSPECTED))
    inspection = observed.inspections[key]
    # A failure is not stored, so that it does not outlast installing a package and restarting.
    if inspection.obstacle is None:
        record.inspection = inspection
    return inspection


# -- what the site's processes report --------------------------------------------------------------


def take_events(plan: SitePlan, observed: SiteObservation) -> None:
    """Record the results of data requests, trials and workers."""
    records = {record.id: record for record in plan.state.offered}
    for event in observed.events:
        match event, records.get(event.job_id):
            case TrialEnded(outcome=outcome), record if record is not None:
                _take_trial(record, outcome)
            case DataPrepared() as prepared, JobRecord() as job:
                _take_data(plan, job, prepared)
            case SiteWorkerEnded() as ended, JobRecord() as job:
                _take_exit(plan, job, ended)
            case ReportWritten(failure=failure), JobRecord() as job:
                job.error = "" if job.id in observed.with_model else job.error or failure


def _take_trial(record: OfferRecord, outcome: TrialOutcome) -> None:
    is_awaited = record.trial is not None and record.trial.subject == outcome.subject
    if is_awaited:
        record.trial = outcome
        record.error = " ".join(finding.problem for finding in outcome.errors)


def _take_data(plan: SitePlan, job: JobRecord, event: DataPrepared) -> None:
    """Give a job its prepared data, and make a new frozen copy the study's own.

    If the study's data has changed without a steward's request, put a hold on the study.
    """
    mapping_stamp = event.request.job.mapping_stamp
    if mapping_stamp != job.mapping_stamp:
        return  # the mapping has changed meanwhile, so the data is requested again
    job.data = event.data
    study = plan.state.studies[event.request.job.study_id]
    if event.data.frozen is not None and event.data.frozen != study.frozen:
        copied = study.frozen_use or event.request.use
        if study.has_started and not copied.dataset.offers_same_columns(event.request.use.dataset):
            study.hold = Hold(cause=VerdictCause(CauseKind.COLUMNS_CHANGED), after=plan.sequence)
        study.frozen = event.data.frozen
        study.frozen_use = event.request.use
        study.frozen_after = event.request.after
        study.is_frozen_used = False
        study.frozen_mapping_stamp = mapping_stamp
    if event.has_drifted:
        study.hold = Hold(cause=VerdictCause(CauseKind.TABLE_CHANGED), after=plan.sequence)


def _take_exit(plan: SitePlan, job: JobRecord, event: SiteWorkerEnded) -> None:
    """Record a worker's exit: as the job's end, or as a hold if a steward has to decide."""
    exited = event.exited
    if exited.reason == ExitReason.STOPPED:
        job.end = RecordedEnd(
            message=exited.message, reason=exited.end_reason, restarts=event.restarts
        )
    if job.end is not None:
        return

    _keep_approval_tokens(job, event)
    cause = _find_hold_cause(event)
    if cause is not None:
        # One approval covers all slots, so the steward has to see all of their reasons.
        others = [hold for hold in job.holds if hold.cause != cause]
        job.holds = (*others, Hold(cause=cause, after=plan.sequence))

    # A worker that has stopped only to ask the steward has no error to show.
    is_question = cause is not None and cause.kind is not CauseKind.BUDGET_WASTED
    if event.failure is not None and not is_question:
        error = ": ".join(filter(None, [exited.message, exited.detail]))
        job.error = error[:MAX_MESSAGE_CHARS] or f"exit code {exited.exit_code}"


def _has_deviated(exited: Exited) -> bool:
    """Return whether a worker has stopped because its coordinator did not keep to the offer."""
    return exited.reason == ExitReason.INVALID and exited.deviated


def _keep_approval_tokens(job: JobRecord, event: SiteWorkerEnded) -> None:
    """Keep the token with which the slot's next worker may go on, once the steward has agreed."""
    exited = event.exited
    if _has_deviated(exited):  # this forfeits all tokens
        job.rollbacks = {}
        job.failed_requests = {}
    elif exited.cause == PublicCause.ROLLBACK.name:
        job.rollbacks = job.rollbacks | {event.slot: exited.approval}
    elif exited.cause == PublicCause.FAILURES.name:
        job.failed_requests = job.failed_requests | {event.slot: exited.approval}


def _find_hold_cause(event: SiteWorkerEnded) -> VerdictCause | None:
    """Return why a worker must not be restarted before a steward has decided, or None."""
    exited = event.exited
    if _has_deviated(exited):
        return VerdictCause(CauseKind.DEVIATED)
    if exited.cause == PublicCause.ROLLBACK.name:
        return VerdictCause(CauseKind.ROLLBACK, str(exited.first_repeated_round))
    if exited.cause == PublicCause.FAILURES.name:
        return VerdictCause(CauseKind.FAILED_REQUESTS)
    if exited.cause == PublicCause.NO_PROGRESS.name:
        return VerdictCause(CauseKind.NO_PROGRESS)
    if event.failure is not None and event.attempts >= _PRIVATE_ATTEMPTS:
        return VerdictCause(CauseKind.BUDGET_WASTED, printable(str(event.failure)))
    return None


# -- what the hubs say -----------------------------------------------------------------------------


def take_offers(plan: SitePlan, observed: SiteObservation) -> None:
    """Add, update, end and forget jobs according to the hubs' latest offers."""
    state = plan.state
    today = int(plan.now // _DAY_SECONDS)
    if today != state.day:
        state.day = today
        state.changes_today = {}

    # Without a policy, nothing says that a hub has been removed.
    hubs = {record.hub.key: record.hub for record in state.offered}
    if observed.policy is not None:
        hubs = {hub.key: hub for hub in observed.policy.hubs}
        removed = dict.fromkeys(set(state.hub_keys) - set(hubs), plan.sequence)
        state.hub_removed_after = state.hub_removed_after | removed
        state.hub_keys = tuple(hubs)

    requests = []
    for hub in hubs.values():
        requests += _take_requests(plan, observed, hub)
        _take_jobs(plan, observed, hub)
    state.requests = requests
    _retire_jobs(plan, observed)


def _take_requests(
    plan: SitePlan, observed: SiteObservation, hub: HubAddress
) -> list[StudyRequestRecord]:
    """Return the records of a hub's requests for studies."""
    known = {record.id: record for record in plan.state.requests if record.hub.key == hub.key}
    # Until a hub has answered, its last offers stand.
    if hub.key not in observed.offers:
        return list(known.values())

    requests = [offer for offer in observed.offers[hub.key] if isinstance(offer, StudyRequest)]
    if len(requests) > MAX_OPEN_OFFERS:
        plan.full_quotas.add(FullQuota(hub.url, "open", MAX_OPEN_OFFERS))
    by_id = {request_id(hub.key, request): request for request in requests[:MAX_OPEN_OFFERS]}
    records = []
    for name, request in by_id.items():
        record = known.get(name)
        if record is None:
            record = StudyRequestRecord(id=name, hub=hub, offer=request, offered_at=plan.now)
            is_taken = _accept_new(plan, observed, record)
        else:
            is_taken = request == record.offer or _spend_quota(plan, record)
        if is_taken:
            record.hub = hub
            record.offer = request
            records.append(record)
    return records


def _take_jobs(plan: SitePlan, observed: SiteObservation, hub: HubAddress) -> None:
    """Update a hub's known jobs, bring back archived ones, and add new ones up to a limit."""
    state = plan.state
    known = {job.id: job for job in state.jobs if job.hub.key == hub.key}
    # Until a hub has answered, its last offers stand.
    if hub.key not in observed.offers:
        plan.offers |= {job.id: job.offer for job in known.values()}
        return

    received = observed.offers[hub.key]
    offers = {job_id(hub.key, offer): offer for offer in received if isinstance(offer, Offer)}
    unapproved = sum(job.approval is None and name in offers for name, job in known.items())
    for name, offer in offers.items():
        if name in known:
            _update(plan, observed, known[name], hub, offer)
        elif name in observed.archived:
            job = observed.archived[name].model_copy()
            if _spend_quota(plan, job):
                state.jobs.append(job)
                _update(plan, observed, job, hub, offer)
        elif unapproved < MAX_OPEN_OFFERS:
            unapproved += 1
            job = JobRecord(
                id=name, hub=hub, offer=offer, offered_at=plan.now, offered_after=plan.sequence
            )
            if _accept_new(plan, observed, job):
                state.jobs.append(job)
                _update(plan, observed, job, hub, offer)
        else:
            plan.full_quotas.add(FullQuota(hub.url, "open", MAX_OPEN_OFFERS))


def _accept_new(plan: SitePlan, observed: SiteObservation, record: OfferRecord) -> bool:
    """Return whether to keep a new offer. It appears only once there is something to decide."""
    obstacle = require_inspection(plan, observed, record).obstacle
    if obstacle is not None and obstacle.kind is CauseKind.NOT_INSPECTED:
        return False
    return _spend_quota(plan, record)


def _spend_quota(plan: SitePlan, record: OfferRecord) -> bool:
    """Count a new or changed offer. Return False if it exceeds the day's quota, and is ignored."""
    state = plan.state
    by_namespace = state.changes_today.get(record.hub.key, {})
    changes = by_namespace.get(record.offer.namespace, 0)
    if changes >= MAX_CHANGES_PER_DAY:
        plan.full_quotas.add(FullQuota(record.hub.url, "namespace", MAX_CHANGES_PER_DAY))
        return False
    max_hub_changes = _QUOTAS_PER_HUB * MAX_CHANGES_PER_DAY
    if sum(by_namespace.values()) >= max_hub_changes:
        plan.full_quotas.add(FullQuota(record.hub.url, "hub", max_hub_changes))
        return False
    by_namespace = by_namespace | {record.offer.namespace: changes + 1}
    state.changes_today = state.changes_today | {record.hub.key: by_namespace}
    return True


def _update(
    plan: SitePlan, observed: SiteObservation, job: JobRecord, hub: HubAddress, offer: Offer
) -> None:
    """Mark a job as offered, and reopen it if the hub continues it."""
    reopens = _should_reopen(job, offer, observed)
    if (reopens or _has_changed(job, offer)) and not _spend_quota(plan, job):
        return
    if reopens:
        job.end = None
        job.ended_at = None
        job.data = None
        job.has_asked_for_model = offer.phase == DELIVERING
    job.hub = hub
    plan.offers[job.id] = offer
    _follow(plan, observed, job, offer)


def _retire_jobs(plan: SitePlan, observed: SiteObservation) -> None:
    """End the jobs whose workers have exited, and remove those that are no longer offered."""
    state = plan.state
    # The steward should see the latest attempts to exceed a study's terms.
    excesses = [job.id for job in state.jobs if _exceeds_terms(job)]
    kept_excesses = excesses[-KEPT_EXCESSES:]
    removed = set()
    for job in state.jobs:
        if job.id in observed.running:
            continue
        is_gone = job.id not in plan.offers
        # If nobody at the site has had anything to do with a job, it leaves no record.
        is_untouched = job.approval is None and not observed.decisions.on(job.id).history
        if is_gone and is_untouched and job.id not in kept_excesses:
            removed.add(job.id)
        elif not job.has_ended and (is_gone or job.end is not None):
            _close(plan, job, job.end or RecordedEnd(message="the hub no longer offers it"))
        elif is_gone and not is_untouched and job.id not in observed.unfinished:
            # It has ended in an earlier pass, and its report and receipt are written.
            removed.add(job.id)
            plan.archived.append(job)
            state.studies[job.study_id].has_archived_jobs = True
    state.jobs = [job for job in state.jobs if job.id not in removed]


def _exceeds_terms(job: JobRecord) -> bool:
    return any(cause.kind is CauseKind.EXCEEDS_TERMS for cause in job.verdict.causes)


def _has_changed(job: JobRecord, offer: Offer) -> bool:
    """Return whether an offer differs from the last one in anything that can change the verdict."""
    if job.has_ended:
        return False
    return offer != job.offer.model_copy(update={"phase": offer.phase, "pending": offer.pending})


def _should_reopen(job: JobRecord, offer: Offer, observed: SiteObservation) -> bool:
    if job.end is None or not job.has_ended or offer.phase in ENDED:
        return False
    was_only_missing = not job.end.reason
    is_continued = offer.restarts > job.end.restarts
    has_tried = job.has_asked_for_model or job.id in observed.with_model
    return was_only_missing or is_continued or (offer.phase == DELIVERING and not has_tried)


def _follow(plan: SitePlan, observed: SiteObservation, job: JobRecord, offer: Offer) -> None:
    """Take the latest offer of a job, and notice its end."""
    # `contested` counts the workers that were refused because their slot was taken. Right after a
    # restart, they can be the site's own.
    if job.id in observed.steady and offer.contested > job.offer.contested:
        _warn_of_copied_key(plan, job)
    is_running = job.id in observed.running
    # A hub cannot rewrite a job whose workers have finished.
    if job.end is None or is_running:
        job.offer = offer
    if offer.phase in ENDED and not is_running:
        _confirm_end(plan, job, offer)


def _warn_of_copied_key(plan: SitePlan, job: JobRecord) -> None:
    warning = (
        f"another process with the key of {plan.state.site} was refused; if it was not yours, "
        "create a new key"
    )
    plan.log("contested", job, problem=warning)
    plan.notices.append(warning)


def _confirm_end(plan: SitePlan, job: JobRecord, offer: Offer) -> None:
    """Record that the hub reports a job as ended."""
    # Keep the reason that a worker has learned, if any. The hub gives only the phase.
    if job.end is None or not job.end.reason:
        status = after_stop(Phase.INTERRUPTED if offer.stopped else offer.phase)
        job.end = RecordedEnd(
            message=status.message, reason=status.end_reason, restarts=offer.restarts
        )
        _close(plan, job, job.end)
    job.end = job.end.model_copy(update={"is_confirmed": True})


def _close(plan: SitePlan, job: JobRecord, end: RecordedEnd) -> None:
    job.end = end
    job.ended_after = plan.sequence
    job.ended_at = plan.now
    plan.ended.append(job.id)
    plan.log("ended", job, result=end.message)
