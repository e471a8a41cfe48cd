"""Decide whether a job may run.

It has to pass the policy, its study's terms, the steward, and finally the data. Only that last
step depends on the records, and the job counts against its study's allowance before it.

Each check returns the *causes* that keep the job from running, so an empty list means that it has
passed. A *subject* is a checksum of all that a stored outcome depends on. "People" are those in the
data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.text import count, printable
from fedcore.tasks.project_lookup import has_entrypoint
from fedcore_studies.federation.errors import ProtocolMismatchError
from fedcore_studies.federation.offers import DELIVERING
from fedcore_studies.federation.site.admission import (
    admit_inspected,
    check_protocol,
    required_members,
)
from fedcore_studies.federation.site.agent.consent import JobConsent
from fedcore_studies.federation.site.agent.lifecycle import require_inspection
from fedcore_studies.federation.site.agent.plan import DataRequest, JobProcesses
from fedcore_studies.federation.site.causes import CauseKind, VerdictCause
from fedcore_studies.federation.site.records import Hold, TrialOutcome, checksum
from fedcore_studies.federation.site.steward_warnings import (
    describe_withheld,
    find_contribution,
    find_warnings,
)
from fedcore_studies.federation.site.terms import describe_sandbox, describe_terms
from fedcore_studies.federation.site.verdicts import DataUse, Finding, Sharing
from fedcore_studies.federation.site.worker_policy import narrow

if TYPE_CHECKING:
    from fedcore_studies.federation.site.admission import Grant
    from fedcore_studies.federation.site.agent.observation import SiteObservation
    from fedcore_studies.federation.site.agent.plan import SitePlan
    from fedcore_studies.federation.site.policy import Reveal, SitePolicy
    from fedcore_studies.federation.site.records import JobData, JobRecord
    from fedcore_studies.federation.site.worker_policy import WorkerPolicy

REFUSALS_PER_PAUSE = 5


def judge_job(plan: SitePlan, observed: SiteObservation, job: JobRecord) -> WorkerPolicy | None:
    """Give an open job a new verdict, and add what it needs first to the plan.

    Return the policy of its workers if, and only if, they may run.
    """
    consent = JobConsent(plan.state, observed, job)
    job.verdict = consent.start_verdict()
    job.verdict.use = None if job.approval is None else job.approval.use
    job.verdict.files = observed.archives.get(job.offer.code_sha256, {})
    worker_policy = None
    try:
        admitted = _admit(plan, observed, job, consent)
        if isinstance(admitted, VerdictCause):
            causes = [admitted]
        else:
            causes = admitted.find_causes(_check_launcher(observed, job))
            worker_policy = admitted.worker_policy
    except ProtocolMismatchError as error:
        causes = [VerdictCause(CauseKind.OTHER_PROTOCOL, public=str(error))]
    except Exception as error:  # noqa: BLE001 - the offer is untrusted, and must not stop the site's other jobs
        causes = [VerdictCause(CauseKind.AGAINST_POLICY, printable(str(error)))]
    # A steward's decline replaces any other cause.
    job.verdict.causes = tuple(consent.find_decline() or causes)
    job.verdict.jobs_left = consent.jobs_left
    return None if job.verdict.causes else worker_policy


def _admit(
    plan: SitePlan, observed: SiteObservation, job: JobRecord, consent: JobConsent
) -> _AdmittedJob | VerdictCause:
    """Check a job against the policy. Raise ValueError for a violation of its rules."""
    policy = observed.policy
    if policy is None:
        return VerdictCause(CauseKind.POLICY_UNUSABLE)
    inspection = require_inspection(plan, observed, job)
    # This comes first, because another protocol may have parameters that look invalid here.
    check_protocol(job.offer)
    if job.source == "hub":
        job.verdict.is_confined = policy.sandbox.enabled
        refusal = _check_code(observed, policy, job)
        if refusal is not None:
            return refusal
    if inspection.obstacle is not None:
        return inspection.obstacle

    assert inspection.disclosure is not None
    hub = policy.find_hub(job.hub.key)
    grant = admit_inspected(policy, hub, job.offer, inspection.disclosure)
    if not job.offer.lists(plan.state.site, observed.public_keys[hub.key]):
        raise ValueError(
            "its list of partners has a different key or different slots for this site"
        )
    _follow_mapping(observed, job, grant)
    return _AdmittedJob(plan, policy, job, consent, grant)


def _check_code(
    observed: SiteObservation, policy: SitePolicy, job: JobRecord
) -> VerdictCause | None:
    """Refuse code from a hub that the site cannot run or review."""
    offer = job.offer
    files = job.verdict.files
    if offer.project is None:
        return VerdictCause(CauseKind.NO_CODE)
    if not policy.code_reviewers:
        return VerdictCause(CauseKind.CODE_NOT_ALLOWED)
    if observed.sandbox_problem:
        return VerdictCause(CauseKind.NO_SANDBOX, observed.sandbox_problem)
    bad_archive = observed.bad_archives.get((job.id, offer.code_sha256))
    if bad_archive and not files:
        return VerdictCause(CauseKind.BAD_ARCHIVE, public=printable(bad_archive))
    if files and not has_entrypoint(files, offer.entrypoint):
        return VerdictCause(CauseKind.ENTRYPOINT_MISSING, public=offer.entrypoint)
    return None


def _check_launcher(observed: SiteObservation, job: JobRecord) -> list[VerdictCause]:
    if job.source == "hub" and observed.launcher_problem:
        return [VerdictCause(CauseKind.NO_LAUNCHER, observed.launcher_problem)]
    return []


def _follow_mapping(observed: SiteObservation, job: JobRecord, grant: Grant) -> None:
    """Prepare a job again if its mapping has changed, unless it is under way."""
    stamp = observed.stamp_mapping(job.study_id, grant.name)
    if _may_replace_data(job) and stamp != job.mapping_stamp:
        job.mapping_stamp = stamp
        job.data = None


def _may_replace_data(job: JobRecord) -> bool:
    """Return False for a job that has started with usable data, which it has to keep."""
    return job.started_at is None or job.data is None or bool(job.data.problem)


class _AdmittedJob:
    """A job that the policy allows."""

    def __init__(
        self, plan: SitePlan, policy: SitePolicy, job: JobRecord, consent: JobConsent, grant: Grant
    ) -> None:
        self._plan = plan
        self._policy = policy
        self._job = job
        self._consent = consent
        self._study = consent.study
        self._grant = grant
        self._use = _describe_use(job, grant)
        self._contribution = find_contribution(job.offer, self._use)
        self._reveal = self._find_reveal()
        self.worker_policy = narrow(policy, grant, job.offer, self._reveal)

    def find_causes(self, repairs: list[VerdictCause]) -> list[VerdictCause]:
        """Return what keeps the job from running. People can decide before the ``repairs``."""
        job = self._job
        verdict = job.verdict
        consent = self._consent
        self._describe_in_verdict()
        self._forget_outdated()

        # 1. The study's terms.
        excess = tuple(consent.find_excess(self._grant.disclosure, self._plan.now))
        if excess:
            verdict.differences = excess
            return [VerdictCause(CauseKind.EXCEEDS_TERMS, public="; ".join(map(str, excess)))]
        verdict.is_approvable = True

        # 2. Consent. The steward may try a built-in analysis before deciding.
        causes = consent.find_decline() or self._find_threshold_refusal() or self._check_consent()
        if causes:
            if causes[0].state != "refused":
                verdict.differences = consent.amendments
            if job.source == "built-in" and consent.on_record.trial_decision:
                self._ensure_trial()
            # The organizer reads only the first cause.
            return repairs + causes if causes[0].state == "waiting" else causes
        if repairs:
            return repairs
        self._charge()

        # 3. The data. Fetching a final model sends nothing, and so needs no check.
        is_fetching = job.offer.phase == DELIVERING
        causes = self._require_copy() if is_fetching else self._check_data()
        if causes:
            return causes
        if not is_fetching:
            self._record_use()
        if self._grant.disclosure.has_metrics:
            verdict.withheld = describe_withheld(job.offer, self._reveal)
        return []

    def _charge(self) -> None:
        """Count a job that has consent against its study's allowance, once for its terms."""
        job = self._job
        job.approval = self._consent.approval
        job.holds = ()
        if job.is_charged:
            return
        job.charges += (job.offer.spec_sha256,)
        self._study.charges += 1
        if job.offer.privacy is not None:
            self._study.epsilon += job.offer.privacy.epsilon

    # -- what the steward is shown -----------------------------------------------------------------

    def _fixed_sharing(self) -> Sharing:
        """Return what is not the steward's choice."""
        # Other jobs of a study may have metrics, even if this one has none.
        if not self._grant.disclosure.has_metrics and self._job.offer.study.terms is None:
            return Sharing(metrics=(), comparison=False)
        return Sharing(**self._policy.reveal.model_dump(exclude_unset=True))

    def _find_reveal(self) -> Reveal:
        """Return what the workers reveal besides weights, or would if the request were approved."""
        offer = self._job.offer
        approval = self._consent.approval
        chosen = Sharing(metrics=offer.metrics) if approval is None else approval.sharing
        sharing = self._fixed_sharing().over(chosen)
        # A coordinator gets no more than the offer has asked for.
        asked = offer.metrics if self._grant.disclosure.has_metrics else ()
        metrics = tuple(name for name in asked if name in (sharing.metrics or ()))
        comparison = bool(sharing.comparison) and offer.has_baselines
        return self._policy.reveal.model_copy(update={"metrics": metrics, "comparison": comparison})

    def _describe_in_verdict(self) -> None:
        job = self._job
        verdict = job.verdict
        verdict.use = self._use
        verdict.sharing = self._fixed_sharing()
        verdict.new_partners = self._consent.has_new_partners
        verdict.terms = describe_terms(
            job.offer,
            self._use,
            self._grant.disclosure,
            self._reveal.metrics,
            comparison=self._reveal.comparison,
        )
        if job.source == "hub":
            verdict.terms += (("sandbox", describe_sandbox(self._policy.sandbox)),)
        validates = job.offer.evaluate_only or self._grant.disclosure.validates
        verdict.warnings = find_warnings(
            self._plan.state, job, self._contribution, self._consent.approval, validates=validates
        )

    def _check_consent(self) -> list[VerdictCause]:
        consent = self._consent
        return consent.find_pause() or consent.find_questions() or self._check_measures()

    def _check_measures(self) -> list[VerdictCause]:
        """Refuse a validation whose measures may not leave. The gate cannot filter its sums."""
        measures = self._grant.disclosure.measures
        study = self._job.offer.study
        approval = self._consent.approval
        policy_lists_metrics = "metrics" in self._policy.reveal.model_fields_set
        study_asks_for_metrics = bool(study.terms and study.metrics)
        steward_shares_none = approval is not None and not approval.sharing.metrics
        withheld = []
        if policy_lists_metrics:
            withheld = [name for name in measures if name not in self._policy.reveal.metrics]
        elif study_asks_for_metrics and steward_shares_none:
            withheld = list(measures)
        if not withheld:
            return []
        return [VerdictCause(CauseKind.MEASURES_WITHHELD, public=", ".join(withheld))]

    # -- the data ----------------------------------------------------------------------------------

    @property
    def _data_subject(self) -> str:
        return checksum(self._job.id, self._job.offer.spec_sha256, self._use)

    @property
    def _code_subject(self) -> str:
        offer = self._job.offer
        # Sums leave before a worker has counted its rows, so each such job needs its own trial.
        if offer.study.sums:
            return checksum(offer.code_sha256, offer.entrypoint, offer.parameters, self._job.data)
        return checksum(offer.code_sha256, offer.entrypoint)

    @property
    def _trial_subject(self) -> str:
        request = self._consent.on_record.trial_decision
        surroundings = [self.worker_policy.launcher, self.worker_policy.approved.sandbox]
        data = [self._job.data, self._job.mapping_stamp]
        return checksum(self._data_subject, data, surroundings, request)

    def _forget_outdated(self) -> None:
        """Drop the job's data and trial if they are out of date, so that they are redone."""
        job = self._job
        consent = self._consent
        if job.data is not None:
            last_request = max(consent.on_study.last("refreshed"), consent.on_record.trial_decision)
            steward_wants_newer = job.data.after < last_request
            is_for_other_use = job.data.subject != self._data_subject
            if is_for_other_use or (steward_wants_newer and _may_replace_data(job)):
                job.data = None
        if job.trial is not None and job.trial.subject != self._trial_subject:
            job.trial = None
            job.error = ""

    def _require_copy(self) -> list[VerdictCause]:
        """Keep a hub's code, which also runs for a final model, away from the table's source."""
        job = self._job
        if job.source != "hub":
            return []
        if job.data is None:
            return self._request_data()
        return [VerdictCause(CauseKind.BAD_DATA, job.data.problem)] if job.data.problem else []

    def _check_data(self) -> list[VerdictCause]:
        """Require that the data is prepared, fits the codebook, and passes the job's trial."""
        data = self._job.data
        if data is None:
            return self._request_data()

        # Only an amendment changes a codebook, so the organizer cannot probe with mismatches.
        if data.mismatches:
            self._ensure_trial()  # it fails at once, and shows the mismatches to the steward
            self._count_refusal()
            return [VerdictCause(CauseKind.MISMATCH, public=data.cause)]

        # A trial explains a problem with the data better than its error does.
        if data.problem:
            trial_causes = self._await_trial()
            if trial_causes:
                return trial_causes
            self._count_refusal()
            return [VerdictCause(CauseKind.BAD_DATA, data.problem)]

        # The job waits for its first trial, but not for another that the steward has asked for.
        if not self._was_tried(data):
            trial_causes = self._await_trial()
            if trial_causes:
                return trial_causes
        elif self._consent.on_record.trial_decision:
            self._ensure_trial()
        self._record_trial(data)
        return self._check_people()

    def _was_tried(self, data: JobData) -> bool:
        # A built-in analysis checks its thresholds in its trial. Other code is tried once.
        if self._job.source == "built-in":
            return self._job.tried_data == self._identify_rows(data)
        return self._code_subject in self._study.tried_code

    def _record_trial(self, data: JobData) -> None:
        if self._job.source == "built-in":
            self._job.tried_data = self._identify_rows(data)
        elif self._code_subject not in self._study.tried_code:
            self._study.tried_code += (self._code_subject,)

    def _identify_rows(self, data: JobData) -> str:
        return checksum(data.subject, data.frozen and data.frozen.version)

    def _await_trial(self) -> list[VerdictCause]:
        trial = self._ensure_trial()
        if trial.state == "passed":
            return []
        if trial.state == "running":
            return [VerdictCause(CauseKind.TRYING)]
        if trial.lacks_packages:
            return [VerdictCause(CauseKind.PACKAGE_MISSING)]
        if not trial.is_sandbox_failure:
            self._count_refusal()
        return self._find_threshold_refusal() or [VerdictCause(CauseKind.TRIAL_FAILED)]

    def _request_data(self) -> list[VerdictCause]:
        frozen = self._study.frozen if self._can_reuse_copy() else None
        request = DataRequest(self._job, self._data_subject, self._plan.sequence, self._use, frozen)
        self._plan.data_requests.append(request)
        return [VerdictCause(CauseKind.PREPARING)]

    def _can_reuse_copy(self) -> bool:
        """Return whether the study has frozen data that is still right for this job."""
        study = self._study
        wanted = self._use
        copied = study.frozen_use or wanted
        if study.frozen is None or study.frozen.codebook != self._job.offer.study.codebook:
            return False
        # The copy must not keep a column that the policy no longer offers.
        if copied.name != wanted.name or not copied.dataset.offers_same_columns(wanted.dataset):
            return False
        is_refresh_due = study.frozen_after < self._consent.on_study.last("refreshed")
        if is_refresh_due:
            return False
        if study.has_started:
            return True

        # Until the first job starts, the copy also follows the corrections that a trial calls for.
        has_same_mapping = study.frozen_mapping_stamp == self._job.mapping_stamp
        is_new_trial_due = study.frozen_after < self._consent.on_record.trial_decision
        return copied.dataset == wanted.dataset and has_same_mapping and not is_new_trial_due

    def _ensure_trial(self) -> TrialOutcome:
        """Return the job's trial, and plan it if it has no outcome yet."""
        job = self._job
        if job.trial is None:
            job.trial = TrialOutcome(state="running", subject=self._trial_subject)
            if job.data is not None:
                self._fail_if_data_is_unfit(job.trial, job.data)
        if job.trial.state == "running":
            self._plan.trials[job.id] = JobProcesses(job, self.worker_policy, job.trial.subject)
        return job.trial

    def _fail_if_data_is_unfit(self, trial: TrialOutcome, data: JobData) -> None:
        """Fail a new trial without running it, if preparing the data has already ruled it out."""
        if data.mismatches:
            trial.state = "failed"
            trial.errors = data.mismatches
            self._job.error = " ".join(mismatch.problem for mismatch in data.mismatches)
        elif data.problem and self._job.source == "hub":
            # The problem may have left no frozen copy, and a hub's code must not see the source.
            remedy = "Ask your administrator to check the dataset's path and its export."
            trial.state = "failed"
            trial.errors = (Finding(problem=data.problem, remedy=remedy),)

    def _check_people(self) -> list[VerdictCause]:
        """Ask the steward if the job's rows differ from an earlier result's by only a few people.

        Subtracting the two results would reveal those people.
        """
        job = self._job
        people = job.data.people if job.data else None
        released = self._plan.state.released
        if people is None or people.id in released:
            return []
        # `near` has the small differences from older sets, and either set may be the older one.
        differences = [
            people.near.get(earlier.id) or earlier.near.get(people.id)
            for earlier in released.values()
        ]
        smallest = min(filter(None, differences), default=None)
        approval = self._consent.job_approval
        is_risk_accepted = approval is not None and approval.accepted_people == people.id
        if smallest is None or is_risk_accepted:
            return []
        self._count_refusal()
        return [VerdictCause(CauseKind.SIMILAR_PEOPLE, count(smallest, "person", "people"))]

    @property
    def _refusal_subject(self) -> str:
        """Checksum of what a refusal is about. On another copy, the same job is a new question."""
        frozen = self._job.data.frozen if self._job.data else None
        return checksum(self._job.offer.spec_sha256, frozen and frozen.version)

    def _count_refusal(self) -> None:
        """Count a refusal that depends on the data, and put a hold on a study that has many.

        Each one tells the organizer something about the records.
        """
        study = self._study
        job = self._job
        data = job.data
        # Until its first release, a site may need many attempts to map and copy its table.
        has_copy_failed = data is not None and bool(data.problem) and data.frozen is None
        is_setting_up = has_copy_failed and not study.has_started
        is_counted = self._refusal_subject in job.refusals
        if is_setting_up or is_counted:
            return
        job.refusals += (self._refusal_subject,)
        study.refusals += 1
        if study.refusals % REFUSALS_PER_PAUSE == 0:
            cause = VerdictCause(CauseKind.MANY_REFUSALS, str(study.refusals))
            study.hold = Hold(cause=cause, after=self._plan.sequence)

    def _find_threshold_refusal(self) -> list[VerdictCause]:
        """Return the cause of a failed trial, but only once it has been counted."""
        job = self._job
        is_counted = job.data is not None and self._refusal_subject in job.refusals
        # Other code could write anything into its outcome.
        if is_counted and job.source == "built-in" and job.trial and job.trial.cause:
            return [VerdictCause(CauseKind.THRESHOLD, public=job.trial.cause)]
        return []

    def _record_use(self) -> None:
        """Remember the people and the partners, to compare later jobs with them."""
        job = self._job
        state = self._plan.state
        people = job.data.people if job.data else None
        if people is not None and people.id not in state.released:
            state.released = state.released | {people.id: people}
        is_recorded = any(map(self._contribution.is_like, self._study.contributions))
        only_validates = job.offer.evaluate_only or self._grant.disclosure.validates
        if not is_recorded and not only_validates:
            contribution = self._contribution.model_copy(update={"after": self._plan.sequence})
            self._study.contributions += (contribution,)


def _describe_use(job: JobRecord, grant: Grant) -> DataUse:
    cohort = job.offer.cohort
    smallest_sum = ""
    if cohort is not None:
        members = cohort.members(required_members(job.offer, grant.dataset))
        smallest_sum = members.describe(cohort.smallest, cohort.organizations)
    return DataUse(
        name=grant.name,
        dataset=grant.dataset,
        level=grant.disclosure.level,
        columns=grant.disclosure.columns,
        warning=grant.disclosure.warning,
        leaves=grant.disclosure.leaves,
        smallest_sum=smallest_sum,
    )
