"""Follow a site's jobs from their first offer to their end, and through continuations.

These steps change the plan's copy of the state. None of them allows a job anything.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.client.exit_status import ExitReason, PublicCause, after_stop
from fedcore.federation.offers import DELIVERING, MAX_OPEN_OFFERS
from fedcore.federation.site.agent.observation import (
    DataPrepared,
    ReportWritten,
    SiteWorkerEnded,
    TrialEnded,
)
from fedcore.federation.site.records import MAX_MESSAGE_CHARS, JobRecord, RecordedEnd, checksum
from fedcore.protocol.reasons import Phase

if TYPE_CHECKING:
    from fedcore.federation.offers import Offer
    from fedcore.federation.site.agent.observation import SiteObservation
    from fedcore.federation.site.agent.plan import SitePlan
    from fedcore.federation.site.policy import HubAddress

ENDED = {Phase.SUCCEEDED, Phase.FAILED}
MAX_CHANGES_PER_DAY = 1000
"""How many offers one hub may make or change in a day. Each adds lines to the audit log."""
KEPT_EXCESSES = 20
"""How many jobs beyond their terms a site keeps for its steward once they are no longer offered."""
_DAY_SECONDS = 86_400
_PRIVATE_ATTEMPTS = 3
"""How often a worker may spend privacy budget on one round before a steward is asked."""
_DEVIATED = "its worker has refused what the coordinator asked for; see the audit log"
_FAILED = (
    "three times, this site could not answer the organizer as expected. Even that can reveal "
    "something about the data, so the job is on hold. Before you approve it again, ask your "
    "administrator to look up the causes in the audit log"
)


def job_id(hub_key: str, offer: Offer) -> str:
    """Return a job's ID at this site. In another study, or from another hub, it is another job."""
    study = offer.study.terms and offer.study.terms.name
    return f"{offer.name}-{checksum(hub_key, offer.namespace, study, offer.uid)[:16]}"


# -- what the site's processes report --------------------------------------------------------------


def take_events(plan: SitePlan, observed: SiteObservation) -> None:
    """Record the results of data requests, trials and workers."""
    jobs = {job.id: job for job in plan.state.jobs}
    for event in observed.events:
        job = jobs.get(event.job_id)
        if job is None:
            continue
        match event:
            case DataPrepared():
                _take_data(plan, job, event)
            case TrialEnded(outcome=outcome) if job.trial and job.trial.subject == outcome.subject:
                job.trial = outcome.model_copy(update={"at": job.trial.at})
                job.error = " ".join(finding.problem for finding in outcome.errors)
            case SiteWorkerEnded():
                _take_exit(job, event, plan.now)
            case ReportWritten(failure=failure):
                job.error = "" if job.id in observed.with_model else job.error or failure


def _take_data(plan: SitePlan, job: JobRecord, event: DataPrepared) -> None:
    mapping_stamp = event.request.job.mapping_stamp
    if mapping_stamp != job.mapping_stamp:
        return  # the data is requested again
    job.data = event.data
    study = plan.state.studies[event.request.job.study_id]
    if event.data.frozen is not None and event.data.frozen != study.frozen:
        copied = study.frozen_use or event.request.use
        if study.has_started and not copied.dataset.offers_same_columns(event.request.use.dataset):
            study.held = "the dataset now offers other columns, so its table was copied again"
            study.held_at = plan.now
        study.frozen = event.data.frozen
        study.frozen_use = event.request.use
        study.frozen_at = event.request.at
        study.frozen_mapping_stamp = mapping_stamp
    if event.has_drifted:
        study.held = "the table has changed since this study last used it"
        study.held_at = plan.now


def _take_exit(job: JobRecord, event: SiteWorkerEnded, now: float) -> None:
    exited = event.exited
    if exited.reason == ExitReason.STOPPED:
        job.end = RecordedEnd(
            message=exited.message, reason=exited.end_reason, restarts=event.restarts
        )
    if job.end is not None:
        return

    hold = ""
    if exited.reason == ExitReason.INVALID and exited.deviated:
        job.rollbacks = {}
        job.failed_requests = {}
        hold = _DEVIATED
    elif exited.cause == PublicCause.ROLLBACK.name:
        job.rollbacks = job.rollbacks | {event.slot: exited.approval}
        hold = (
            "the coordinator says that it has to repeat rounds, from round "
            f"{exited.first_repeated_round} on; a second answer may reveal more than one"
        )
    elif exited.cause == PublicCause.FAILURES.name:
        job.failed_requests = job.failed_requests | {event.slot: exited.approval}
        hold = _FAILED
    elif event.failure is not None:
        error = ": ".join(filter(None, [exited.message, exited.detail]))
        job.error = error[:MAX_MESSAGE_CHARS] or f"exit code {exited.exit_code}"
        if event.attempts >= _PRIVATE_ATTEMPTS:
            hold = (
                f"{event.attempts} attempts at one round have each spent privacy budget, and "
                f"{event.failure}"
            )
    if hold:
        # One approval covers all slots, so the steward has to see all of their reasons.
        job.held = tuple(dict.fromkeys([*job.held, hold]))
        job.held_at = now


# -- what the hubs say -----------------------------------------------------------------------------


def take_offers(plan: SitePlan, observed: SiteObservation) -> None:
    """Add, update, end and forget jobs according to the hubs' latest offers."""
    state = plan.state
    today = int(plan.now // _DAY_SECONDS)
    if today != state.day:
        state.day = today
        state.changes_today = {}

    # Without a policy, nothing says that a hub has been removed.
    hubs = {job.hub.key: job.hub for job in state.jobs}
    if observed.policy is not None:
        hubs = {hub.key: hub for hub in observed.policy.hubs}
        state.removed_hubs = state.removed_hubs | dict.fromkeys(
            set(state.hub_keys) - set(hubs), plan.now
        )
        state.hub_keys = tuple(hubs)
    for hub in hubs.values():
        _take_hub(plan, observed, hub)

    excesses = [job.id for job in state.jobs if job.differences and not job.is_approvable]
    for job in list(state.jobs):
        is_unknown = job.hub.key in hubs and job.hub.key not in observed.offers
        if is_unknown:
            plan.offers[job.id] = job.offer
        if job.id in observed.running:
            continue
        if job.id not in plan.offers:
            if _can_forget(job, observed) and job.id not in excesses[-KEPT_EXCESSES:]:
                state.jobs.remove(job)
                continue
            job.end = job.end or RecordedEnd(message="the hub no longer offers it")
        if job.end is not None and job.state != "ended":
            _close(plan, job, job.end)


def _can_forget(job: JobRecord, observed: SiteObservation) -> bool:
    """Return whether nobody at the site has had anything to do with a job."""
    is_undecided = observed.decisions is not None and not observed.decisions_on(job.id).history
    return job.approval is None and is_undecided


def _take_hub(plan: SitePlan, observed: SiteObservation, hub: HubAddress) -> None:
    state = plan.state
    jobs = {job.id: job for job in state.jobs if job.hub.key == hub.key}
    offers = {job_id(hub.key, offer): offer for offer in observed.offers.get(hub.key, ())}
    open_offers = sum(job.approval is None and name in offers for name, job in jobs.items())
    for name, offer in offers.items():
        job = jobs.get(name)
        if job is None and open_offers >= MAX_OPEN_OFFERS:
            continue

        # An offer beyond the day's quota counts as not made.
        reopens = job is not None and _should_reopen(job, offer, observed)
        if job is None or reopens or _has_changed(job, offer):
            changes = state.changes_today.get(hub.key, 0)
            if changes >= MAX_CHANGES_PER_DAY:
                continue
            state.changes_today = state.changes_today | {hub.key: changes + 1}

        if job is None:
            job = JobRecord(id=name, hub=hub, offer=offer, offered_at=plan.now)
            state.jobs.append(job)
            open_offers += 1
        if reopens:
            job.state = "waiting"
            job.end = None
            job.ended_at = None
            job.data = None
            job.has_asked_for_model = offer.phase == DELIVERING
        job.hub = hub
        plan.offers[name] = offer
        _follow(plan, observed, job, offer)


def _has_changed(job: JobRecord, offer: Offer) -> bool:
    """Return whether an offer differs from the last one in anything that can change the verdict."""
    if job.state == "ended":
        return False
    return offer != job.offer.model_copy(update={"phase": offer.phase, "pending": offer.pending})


def _should_reopen(job: JobRecord, offer: Offer, observed: SiteObservation) -> bool:
    if job.end is None or job.state != "ended" or offer.phase in ENDED:
        return False
    was_only_missing = not job.end.reason
    is_continued = offer.restarts > job.end.restarts
    has_tried = job.has_asked_for_model or job.id in observed.with_model
    return was_only_missing or is_continued or (offer.phase == DELIVERING and not has_tried)


def _follow(plan: SitePlan, observed: SiteObservation, job: JobRecord, offer: Offer) -> None:
    """Take the latest offer of a job, and notice its end."""
    # The site's own workers can be refused right after a restart.
    if job.id in observed.steady and offer.contested > job.offer.contested:
        warning = (
            f"another process with the key of {plan.state.site} was refused; if it was not yours, "
            "create a new key"
        )
        plan.log("contested", job, problem=warning)
        plan.notices.append(warning)
    # A hub cannot rewrite a job whose workers have finished.
    if job.end is None or job.id in observed.running:
        job.offer = offer

    if offer.phase not in ENDED or job.id in observed.running:
        return
    # A worker that has learned of the end knows its reason. The hub gives only the phase.
    if job.end is None or not job.end.reason:
        status = after_stop(Phase.INTERRUPTED if offer.stopped else offer.phase)
        job.end = RecordedEnd(
            message=status.message, reason=status.end_reason, restarts=offer.restarts
        )
        _close(plan, job, job.end)
    job.end = job.end.model_copy(update={"is_confirmed": True})


def _close(plan: SitePlan, job: JobRecord, end: RecordedEnd) -> None:
    job.state = "ended"
    job.why = end.message
    job.told = ""
    job.needs = ()
    job.ended_at = plan.now
    plan.ended.append(job.id)
    plan.log("ended", job, result=end.message)
