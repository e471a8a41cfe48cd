"""Decide whether the site is ready for a study: its terms are approved, and the table fits."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore_studies.federation.site.admission import admit_study
from fedcore_studies.federation.site.agent.consent import StudyConsent
from fedcore_studies.federation.site.agent.lifecycle import require_inspection
from fedcore_studies.federation.site.agent.plan import TableCheck
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.records import TrialOutcome, checksum
from fedcore_studies.federation.site.steward_warnings import find_contribution, find_warnings
from fedcore_studies.federation.site.verdicts import DataUse, Sharing
from fedcore_studies.federation.study_terms import TermDifference

if TYPE_CHECKING:
    from fedcore.spec.sections.codebook import Codebook
    from fedcore_studies.federation.site.agent.observation import SiteObservation
    from fedcore_studies.federation.site.agent.plan import SitePlan
    from fedcore_studies.federation.site.records import StudyRequestRecord


def judge_request(plan: SitePlan, observed: SiteObservation, record: StudyRequestRecord) -> None:
    """Give a study's request a new verdict, and add what it needs first to the plan."""
    consent = StudyConsent(plan.state, observed, record)
    record.verdict = consent.start_verdict()
    causes = _OpenRequest(plan, observed, record, consent).find_causes()
    record.verdict.causes = tuple(consent.find_decline() or causes)
    record.verdict.jobs_left = consent.jobs_left


class _OpenRequest:
    def __init__(
        self,
        plan: SitePlan,
        observed: SiteObservation,
        record: StudyRequestRecord,
        consent: StudyConsent,
    ) -> None:
        self._plan = plan
        self._observed = observed
        self._record = record
        self._consent = consent

    def find_causes(self) -> list[VerdictCause]:
        """Return what keeps the site from being ready for the study."""
        record = self._record
        consent = self._consent

        # 1. The policy and the date.
        refusal = self._admit()
        if refusal is not None:
            return [refusal]

        # 2. Consent. The steward may check the table before deciding.
        obstacles = consent.find_decline() or consent.find_pause() or consent.find_questions()
        if obstacles:
            record.verdict.differences = consent.amendments
            if consent.on_record.trial_decision:
                self._check_table(record.offer.study.codebook, consent.on_record.trial_decision)
            return obstacles

        # 3. The table. Once jobs read a copy, the organizer learns nothing about its source.
        study = consent.study
        check = self._check_approved_table()
        has_copy = study.frozen is not None and study.frozen.codebook == record.offer.study.codebook
        if check.state == "passed" or (has_copy and study.has_started):
            return []
        if check.state == "running":
            return [VerdictCause(CauseKind.TRYING)]
        if check.cause:
            return [VerdictCause(CauseKind.MISMATCH, public=check.cause)]
        return [VerdictCause(CauseKind.TRIAL_FAILED)]

    def _admit(self) -> VerdictCause | None:
        """Return why nobody could approve the request, or else describe it in its verdict."""
        plan = self._plan
        record = self._record
        terms = record.offer.study_terms
        policy = self._observed.policy
        if policy is None:
            return VerdictCause(CauseKind.POLICY_UNUSABLE)
        obstacle = require_inspection(plan, self._observed, record).obstacle
        if obstacle is not None:
            return obstacle
        own_key = self._observed.public_keys[record.hub.key]
        hub = policy.find_hub(record.hub.key)
        try:
            dataset = admit_study(policy.offered_to(hub), record.offer, plan.state.site, own_key)
        except ValueError as error:
            return VerdictCause(CauseKind.AGAINST_POLICY, str(error))
        if plan.now >= terms.ends_at:
            expiry = TermDifference("until", "today", terms.until)
            return VerdictCause(CauseKind.EXCEEDS_TERMS, public=str(expiry))

        verdict = record.verdict
        verdict.is_approvable = True
        verdict.use = DataUse(name=terms.dataset, dataset=dataset, level=terms.disclosure)
        verdict.sharing = Sharing(**policy.reveal.model_dump(exclude_unset=True))
        verdict.new_partners = self._consent.has_new_partners
        verdict.warnings = find_warnings(
            plan.state,
            record,
            find_contribution(record.offer, verdict.use),
            self._consent.approval,
            validates=plan.state.site not in terms.sites,
        )
        return None

    def _check_approved_table(self) -> TrialOutcome:
        """Check the table against the approved codebook, and keep the outcome with the study.

        The hub learns the outcome, so only a steward's decision may repeat the check. Otherwise a
        hub could detect changes of the table by asking again, or by reordering the variables.
        """
        consent = self._consent
        study = consent.study
        assert consent.approval is not None
        study.table_check_decision = max(
            study.table_check_decision, consent.on_record.trial_decision
        )
        check = self._check_table(consent.approval.offer.study.codebook, study.table_check_decision)
        if check.state != "running":
            study.table_check = check
        return check

    def _check_table(self, codebook: Codebook | None, trial_decision: int) -> TrialOutcome:
        """Return the check of the table, and plan it if it has no outcome yet."""
        record = self._record
        use = record.verdict.use
        assert use is not None
        mapping = self._observed.stamp_mapping(record.study_id, use.name)
        # An outcome is valid until one of these changes.
        subject = checksum(codebook, use, mapping, trial_decision)

        earlier = [self._consent.study.table_check, record.trial]
        current = [check for check in earlier if check and check.subject == subject]
        record.trial = current[0] if current else TrialOutcome(state="running", subject=subject)
        if record.trial.state == "running":
            self._plan.table_checks[record.id] = TableCheck(record, subject, use, codebook)
        return record.trial
