"""Run the agent's passes, and hand out a plan only once the store and the audit log cover it.

The state in memory is always the one on disk. A pass that cannot be stored is discarded, and its
events are kept for the next attempt.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from fedcore.client.exit_status import PublicCause
from fedcore_studies.federation.errors import SiteStoreError
from fedcore_studies.federation.offers import Offer
from fedcore_studies.federation.site.agent.lifecycle import job_id
from fedcore_studies.federation.site.agent.reconcile import reconcile
from fedcore_studies.federation.site.decisions import DecisionLog
from fedcore_studies.federation.site.gate.audit import (
    find_last_sequence,
    guard_audit,
    read_audit,
    write_audit,
)
from fedcore_studies.federation.site.pauses import PauseReason
from fedcore_studies.federation.site.records import SiteRecord

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore_studies.federation.site.agent.observation import SiteEvent, SiteObservation
    from fedcore_studies.federation.site.agent.plan import SitePlan
    from fedcore_studies.federation.site.pauses import StorageFaults
    from fedcore_studies.federation.site.records import JobRecord
    from fedcore_studies.federation.site.store.site_store import SiteStore

_STORE = "(store)"
_AUDIT = "(audit log)"
_IDLE_SECONDS = 60
"""If nothing changes, the agent runs once in each such period, and so also right after midnight."""


class DurableAgent:
    """The agent of the site with this name. Raises `SiteStoreError` if its store is damaged."""

    def __init__(self, store: SiteStore, site: str, audit: Path, faults: StorageFaults) -> None:
        self._store = store
        self._site = site
        self._faults = faults
        self.audit = guard_audit(audit, store.folder.parent)
        self.storage_problem: PauseReason | None = None
        """Why the latest plan starts nothing."""
        self._read_problem: PauseReason | None = None
        self._events: list[SiteEvent] = []
        self._settled: tuple[object, SitePlan] | None = None
        """The inputs and the plan of the latest pass, if it has changed nothing."""

        with suppress(OSError):  # the first write will report that
            store.expect(find_last_sequence(self.audit))
        store.database.create_if_missing()
        store.database.check()
        store.set_stale(is_stale=False)
        self._load()

    def _load(self) -> None:
        store = self._store
        state = store.read_site(with_archive=False) or SiteRecord(site=self._site)
        state.released = store.read_released()
        self.state = state
        self.decisions = DecisionLog().extended(store.read_decisions())
        self._unlogged = store.read_unlogged()
        self._sequence = 0
        self._needs_load = False

    def read_decisions(self) -> None:
        """Take the latest decisions. Call this before `decide`."""
        is_idle = self._settled is not None and not self._settled[1].workers
        try:
            # This check writes to the disk, and an idle site has nothing to stop.
            if not is_idle:
                self._store.check_withdrawals()
            sequence = self._store.catch_up()
            if sequence != self._sequence:
                self._take_new_decisions()
            if self._needs_load:
                self._load()
        except SiteStoreError as error:
            self._read_problem = _describe(error)
        else:
            self._sequence = sequence
            self._read_problem = None

    def _take_new_decisions(self) -> None:
        known = self.decisions
        last_number = known.entries[-1].number if known.entries else 0
        self.decisions = known.extended(self._store.read_decisions(after=last_number))
        # The file has been replaced, so everything in memory is out of date.
        if self.decisions.last_loss != known.last_loss:
            self._needs_load = True

    def must_stop(self, job: JobRecord) -> bool:
        """Return whether a running job has lost its consent, or may have without our knowledge."""
        if self._read_problem is not None:
            return True
        if job.approval is None or job.approval.number < self.decisions.last_loss:
            return True
        study = self.decisions.on(job.study_id)
        return study.declined or study.paused or self.decisions.on(job.id).declined

    def decide(self, observed: SiteObservation, now: float) -> SitePlan:
        """Run a pass, and return its plan. If it cannot be stored, the plan starts nothing.

        The fields of ``observed`` that come from the store are filled in here.
        """
        self._events += observed.events
        if observed.policy is not None and observed.policy.audit is not None:
            self.audit = guard_audit(observed.policy.audit, self._store.folder.parent)

        # Repeat the pass if a steward's decision has come in before it could be stored.
        while self._read_problem is None and self._faults.is_due(_STORE):
            try:
                plan = self._decide_and_store(observed, now)
            except SiteStoreError as error:
                self._faults.add(_STORE, _describe(error))
                self._needs_load = True  # the write may have succeeded after all
                break
            if plan is not None:
                self._faults.clear(_STORE)
                self._store.set_stale(is_stale=False)
                return plan
            self.read_decisions()
        self._store.set_stale(is_stale=True)
        return self._decide_without_store(observed, now)

    def _decide_and_store(self, observed: SiteObservation, now: float) -> SitePlan | None:
        """Return a plan that may be carried out, or None if a decision has come in between."""
        # 1. Skip a pass that would change nothing.
        audit_problem = self._write_audit()
        observed = self._add_stored_facts(observed, audit_problem)
        inputs = (observed, now // _IDLE_SECONDS)
        if self._settled is not None and self._settled[0] == inputs:
            return self._settled[1]
        self._settled = None

        # 2. Decide.
        plan = reconcile(self.state, self._look_up_history(observed), now)
        if plan.state == self.state and not plan.audit_lines:
            self._events = []
            self._settled = (inputs, plan)
            return plan

        # 3. Store the new state together with its lines for the audit log.
        if not self._store.save(self.state, plan):
            return None
        self.state = plan.state
        self._events = []
        self._sequence += 1
        self._unlogged = self._store.read_unlogged()

        # 4. Log them. If the plan has assumed a working audit log and that fails, pause instead.
        new_problem = self._write_audit()
        if audit_problem is None and new_problem is not None:
            paused = self._pause(observed, new_problem, now)
            return replace(paused, ended=plan.ended, notices=plan.notices)
        return plan

    def _decide_without_store(self, observed: SiteObservation, now: float) -> SitePlan:
        plan = self._pause(observed, self._read_problem or self._faults.reasons[_STORE], now)
        # Running workers have been charged, so they may go on as long as they could be stopped.
        if self._read_problem is not None:
            plan.workers.clear()
        return plan

    def _pause(self, observed: SiteObservation, problem: PauseReason, now: float) -> SitePlan:
        """Return a plan that starts nothing and reveals nothing, and so need not be stored."""
        plan = reconcile(self.state, self._add_stored_facts(observed, problem), now)
        return replace(plan, ended=[], notices=[])

    def _add_stored_facts(
        self, observed: SiteObservation, problem: PauseReason | None
    ) -> SiteObservation:
        self.storage_problem = problem
        return replace(
            observed,
            sequence=self._sequence,
            decisions=self.decisions,
            events=tuple(self._events),
            storage_problem=problem,
        )

    def _look_up_history(self, observed: SiteObservation) -> SiteObservation:
        """Add the archived jobs that are offered again, and after a loss, the logged approvals."""
        offered = {
            job_id(hub_key, offer)
            for hub_key, offers in observed.offers.items()
            for offer in offers
            if isinstance(offer, Offer)
        }
        unknown = offered - {job.id for job in self.state.jobs}
        if unknown:
            archived = {job.id: job for job in self._store.find_jobs(unknown) if job.id in unknown}
            observed = replace(observed, archived=archived)
        if self.decisions.last_loss > self.state.last_loss:
            observed = replace(observed, logged_approvals=self._list_logged_approvals())
        return observed

    def _list_logged_approvals(self) -> set[str]:
        try:
            lines = read_audit(self.audit)
            return {str(line.get("id")) for line in lines if line.get("action") == "approved"}
        except OSError:
            return set()

    def _write_audit(self) -> PauseReason | None:
        """Move lines from the store to the audit log, and return why any are left."""
        if self._unlogged and self._faults.is_due(_AUDIT):
            written = 0
            try:
                for line in self._unlogged:
                    write_audit(self.audit, **line)
                    written += 1
            except OSError as error:
                reason = PauseReason.of_write(error, self.audit, PublicCause.AUDIT_LOG)
                self._faults.add(_AUDIT, reason)
            else:
                self._faults.clear(_AUDIT)
            self._store.forget_unlogged(written)
            self._unlogged = self._unlogged[written:]
        return self._faults.reasons.get(_AUDIT) if self._unlogged else None


def _describe(error: SiteStoreError) -> PauseReason:
    return PauseReason(
        PublicCause.DISK_FULL if error.is_disk_full else PublicCause.STATE, str(error)
    )
