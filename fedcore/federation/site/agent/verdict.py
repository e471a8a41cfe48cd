"""Decide whether a job may run.

It has to pass the policy, its study's terms, the site's people, and finally the data. Only that
last step depends on the records, and the job counts against its study's allowance before it.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import count
from fedcore.client.exit_status import PublicCause
from fedcore.federation.errors import ProtocolMismatchError
from fedcore.federation.offers import DELIVERING
from fedcore.federation.site.admission import admit_offer, required_members
from fedcore.federation.site.agent.consent import Consent
from fedcore.federation.site.agent.plan import DataRequest, JobProcesses
from fedcore.federation.site.records import DataUse, Finding, Sharing, TrialOutcome, checksum
from fedcore.federation.site.steward_warnings import (
    LOST_RECORDS,
    describe_withheld,
    find_contribution,
    find_repeats,
)
from fedcore.federation.site.terms import describe_sandbox, describe_terms
from fedcore.federation.site.worker_policy import narrow
from fedcore.tasks.job_disclosure_level import is_built_in
from fedcore.tasks.project_lookup import has_entrypoint

if TYPE_CHECKING:
    from fedcore.federation.site.admission import Grant
    from fedcore.federation.site.agent.observation import SiteObservation
    from fedcore.federation.site.agent.plan import SitePlan
    from fedcore.federation.site.policy import Reveal, SitePolicy
    from fedcore.federation.site.records import JobRecord, JobState, Step
    from fedcore.federation.site.worker_policy import WorkerPolicy

NO_HUB_CODE = "this site accepts no code from the hub"
REFUSALS_PER_PAUSE = 5
_NOT_ALLOWED = "the site's policy does not allow it"
_PAUSED = "the site's steward has paused the study"


class JobVerdict(NamedTuple):
    """The state of a job, with its reason for the site and its reason for the hub."""

    state: JobState
    why: str = ""
    told: str = ""
    needs: tuple[Step, ...] = ()
    policy: WorkerPolicy | None = None
    """Set if, and only if, its workers may run."""
    withheld: str = ""
    """What the organizer has asked for and will not get."""


def _waiting(needs: dict[Step, str]) -> JobVerdict:
    # To the hub, every wait looks the same.
    told = "it is waiting for approval at the site"
    return JobVerdict("waiting", "; ".join(needs.values()), told, tuple(needs))


def judge(plan: SitePlan, observed: SiteObservation, job: JobRecord) -> JobVerdict:
    """Return the verdict on an open job, and add what it needs first to the plan."""
    job.files = observed.archives.get(job.offer.code_sha256, {})
    job.use = None if job.approval is None else job.approval.use
    job.is_approvable = False
    job.differences = ()
    job.warnings = ()
    job.terms = ()
    job.risk = ""
    if observed.policy is None or observed.decisions is None:
        file = "policy" if observed.policy is None else "record of approvals"
        return JobVerdict("refused", f"the {file} cannot be used", "its policy file cannot be used")

    consent = Consent(plan.state, observed, job)
    job.is_study_declined = consent.on_study.declined
    job.is_confined = job.source == "hub" and observed.policy.sandbox.enabled
    refusal = _check_code(observed, observed.policy, job)
    if refusal is None:
        try:
            grant = _admit(plan, observed, observed.policy, job)
            _follow_mapping(observed, job, grant)
            return _AdmittedJob(plan, observed.policy, job, consent, grant).judge()
        except ProtocolMismatchError as error:
            refusal = JobVerdict("refused", str(error), str(error))
        except Exception as error:  # noqa: BLE001 - the offer is untrusted, and must not stop the site's other jobs
            refusal = JobVerdict("refused", str(error), _NOT_ALLOWED)
    return _declined(consent) or refusal


def _declined(consent: Consent) -> JobVerdict | None:
    for decisions in consent.on_job, consent.on_study:
        if decisions.declined:
            return JobVerdict("declined", decisions.note, "the site has declined it")
    return None


def _check_code(observed: SiteObservation, policy: SitePolicy, job: JobRecord) -> JobVerdict | None:
    """Refuse code that the site cannot run or review. The hub may know why."""
    offer = job.offer
    bad_archive = observed.bad_archives.get((job.id, offer.code_sha256))
    problem = ""
    if job.source == "built-in" and not is_built_in(offer.entrypoint):
        problem = "the site lacks this analysis; install FedCore with the tables extra"
    elif job.source != "hub":
        return None
    elif offer.project is None:
        problem = "it brings no code, and its entrypoint is not built in"
    elif not policy.code_reviewers:
        advice = "its administrator can allow reviewed code with fedcore site allow-code NAME"
        return JobVerdict("refused", f"{NO_HUB_CODE}; {advice}", NO_HUB_CODE)
    elif observed.sandbox_problem:
        return JobVerdict("refused", observed.sandbox_problem, str(PublicCause.SANDBOX))
    elif bad_archive and not job.files:
        problem = f"its code is refused: {bad_archive}"
        return JobVerdict("refused", problem, problem, ("archive",))
    elif job.files and not has_entrypoint(job.files, offer.entrypoint):
        problem = (
            f"{offer.entrypoint} is not in its archive, so the code that runs would differ from "
            "what a reviewer sees"
        )
    return JobVerdict("refused", problem, problem) if problem else None


def _admit(plan: SitePlan, observed: SiteObservation, policy: SitePolicy, job: JobRecord) -> Grant:
    hub = next(hub for hub in policy.hubs if hub.key == job.hub.key)
    grant = admit_offer(policy, hub, job.offer)
    if not job.offer.lists(plan.state.site, observed.public_keys[hub.key]):
        raise ValueError(
            "its list of partners has a different key or different slots for this site"
        )
    return grant


def _follow_mapping(observed: SiteObservation, job: JobRecord, grant: Grant) -> None:
    """Prepare a job again if its mapping has changed, unless it is under way."""
    stamp = observed.mappings.get(job.study_id) or observed.mappings.get(grant.name, "")
    can_redo = job.started_at is None or job.data is None or job.data.problem
    if can_redo and stamp != job.mapping_stamp:
        job.mapping_stamp = stamp
        job.data = None


class _AdmittedJob:
    """A job that the policy allows."""

    def __init__(
        self, plan: SitePlan, policy: SitePolicy, job: JobRecord, consent: Consent, grant: Grant
    ) -> None:
        self._plan = plan
        self._policy = policy
        self._job = job
        self._consent = consent
        self._study = consent.study
        self._grant = grant
        self._use = _describe_use(job, grant)
        self._pooled = find_contribution(job.offer, self._use)
        self._reveal = self._find_reveal()
        self._worker_policy = narrow(policy, grant, job.offer, self._reveal)

    def judge(self) -> JobVerdict:
        job = self._job
        consent = self._consent
        self._describe()
        self._forget_outdated()

        # 1. The study's terms.
        excess = tuple(consent.find_excess(self._grant.disclosure, self._plan.now))
        if excess:
            job.differences = excess
            why = f"it exceeds the terms of its study: {'; '.join(map(str, excess))}"
            return _declined(consent) or JobVerdict("refused", why, why)
        job.is_approvable = True

        # 2. The site's people. They may try a built-in analysis before they decide.
        obstacle = _declined(consent) or self._refusal_by_data() or self._ask_people()
        if obstacle is not None:
            if obstacle.state != "refused":
                job.differences = tuple(consent.find_amendments())
            if job.source == "built-in" and consent.on_job.trial_requested_at:
                self._try()
            return obstacle
        job.approval = consent.approval
        job.held = ()
        epsilon = job.offer.privacy.epsilon if job.offer.privacy else 0.0
        self._study.bookings = self._study.bookings | {job.booking: epsilon}

        # 3. The data. Fetching a final model sends nothing, and so needs no check.
        is_fetching = job.offer.phase == DELIVERING
        obstacle = self._require_copy() if is_fetching else self._check_data()
        if obstacle is not None:
            return obstacle
        if not is_fetching:
            self._record_use()

        withheld = ""
        if self._grant.disclosure.has_metrics:
            withheld = describe_withheld(job.offer, self._reveal)
        return JobVerdict("approved", policy=self._worker_policy, withheld=withheld)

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

    def _describe(self) -> None:
        job = self._job
        job.use = self._use
        job.sharing = self._fixed_sharing()
        job.new_partners = not job.offer.partner_keys.items() <= self._consent.accepted_keys.items()
        job.terms = describe_terms(
            job.offer,
            self._use,
            self._grant.disclosure,
            self._reveal.metrics,
            comparison=self._reveal.comparison,
        )
        if job.source == "hub":
            job.terms += (("sandbox", describe_sandbox(self._policy.sandbox)),)
        if self._plan.state.has_lost_records_of(self._consent.on_study):
            job.warnings += (LOST_RECORDS,)
        validates = job.offer.evaluate_only or self._grant.disclosure.validates
        if validates and not self._pooled.partners:
            return

        # Once the site has agreed to a study, the warning belongs to those that come later.
        contributions = filter(self._pooled.is_like, self._study.contributions)
        since = min((contribution.at for contribution in contributions), default=math.inf)
        if validates and self._consent.approval is not None:
            since = min(since, self._consent.approval.at)
        # A study that has ended without starting has revealed nothing.
        state = self._plan.state
        open_ids = {other.study_id for other in state.jobs if other.state != "ended"}
        studies = [
            study for study in state.studies.values() if study.has_started or study.id in open_ids
        ]
        job.warnings += find_repeats(self._pooled, job.id, studies, since)

    def _ask_people(self) -> JobVerdict | None:
        if self._consent.on_study.paused:
            return JobVerdict("paused", _PAUSED, _PAUSED)
        needs = self._consent.find_needs()
        return _waiting(needs) if needs else self._check_measures()

    def _check_measures(self) -> JobVerdict | None:
        """Refuse a validation whose measures may not leave. The gate cannot filter its sums."""
        measures = self._grant.disclosure.measures
        study = self._job.offer.study
        approval = self._consent.approval
        withheld = []
        if "metrics" in self._policy.reveal.model_fields_set:
            withheld = [name for name in measures if name not in self._policy.reveal.metrics]
        elif study.terms and study.metrics and approval and not approval.sharing.metrics:
            withheld = list(measures)  # the steward has chosen to share no metrics
        why = f"the site does not share {', '.join(withheld)}"
        return JobVerdict("refused", why, why) if withheld else None

    # -- the data ----------------------------------------------------------------------------------

    @property
    def _data_subject(self) -> str:
        return checksum(self._job.study_id, self._job.booking, self._use)

    @property
    def _trial_subject(self) -> str:
        requested_at = self._consent.on_job.trial_requested_at
        surroundings = [self._policy.launcher, self._worker_policy.approved.sandbox]
        data = [self._job.data, self._job.mapping_stamp]
        return checksum(self._data_subject, data, surroundings, requested_at)

    def _forget_outdated(self) -> None:
        job = self._job
        consent = self._consent
        if job.data is not None:
            # A job that has started keeps its copy when the study's is refreshed.
            asked_at = max(
                consent.on_study.last_time("refreshed"), consent.on_job.trial_requested_at
            )
            can_redo = job.started_at is None or job.data.problem
            if job.data.subject != self._data_subject or (can_redo and job.data.at < asked_at):
                job.data = None
        if job.trial is not None and job.trial.subject != self._trial_subject:
            job.trial = None
            job.error = ""

    def _require_copy(self) -> JobVerdict | None:
        """Keep a hub's code, which also runs for a final model, away from the table's source."""
        job = self._job
        if job.source != "hub":
            return None
        if job.data is None:
            return self._request_data()
        return _waiting({"repair": job.data.problem}) if job.data.problem else None

    def _check_data(self) -> JobVerdict | None:
        job = self._job
        if job.data is None:
            return self._request_data()

        # Only an amendment changes a codebook, so the organizer cannot probe with misfits.
        if job.data.misfits:
            self._try()
            self._count_refusal()
            why = "the table does not fit the codebook"
            return JobVerdict("waiting", why, job.data.cause, ("repair",))

        # A built-in analysis checks its thresholds in its trial. Other code is tried once.
        code = checksum(job.offer.code_sha256, job.offer.entrypoint)
        if job.source == "built-in":
            code = checksum(self._data_subject, job.data.frozen)
        is_needed = code not in self._study.tried or bool(job.data.problem)
        if is_needed or self._consent.on_job.trial_requested_at:
            trial = self._try()
            if is_needed and trial.state == "running":
                return _waiting({"trial": "its trial is running"})
            if is_needed and trial.state == "failed":
                if not trial.is_sandbox_failure:
                    self._count_refusal()
                return self._refusal_by_data() or _waiting({"repair": "its trial has failed"})
        if job.data.problem:
            self._count_refusal()
            return _waiting({"repair": job.data.problem})
        if is_needed:
            self._study.tried += (code,)
        return self._check_people()

    def _request_data(self) -> JobVerdict:
        study = self._study
        consent = self._consent
        use = self._use

        # Once a job has used the copy, only a refresh or an amendment replaces it.
        copied = study.frozen_use or use
        codebook = self._job.offer.study.codebook
        is_current = study.frozen is not None and study.frozen.codebook == codebook
        is_current &= copied.name == use.name
        # The copy must not outlast the offer of a column.
        is_current &= copied.dataset.offers_same_columns(use.dataset)
        is_current &= study.frozen_at >= consent.on_study.last_time("refreshed")
        # Until then, it follows the corrections that a trial calls for.
        if not study.has_started:
            is_current &= copied.dataset == use.dataset
            is_current &= study.frozen_mapping_stamp == self._job.mapping_stamp
            is_current &= study.frozen_at >= consent.on_job.trial_requested_at
        frozen = study.frozen if is_current else None
        request = DataRequest(self._job, self._data_subject, self._plan.now, use, frozen)
        self._plan.data_requests.append(request)
        return _waiting({"trial": "its data is being prepared"})

    def _try(self) -> TrialOutcome:
        """Return the job's trial, and plan it if it has no outcome yet."""
        job = self._job
        if job.trial is None:
            requested_at = self._consent.on_job.trial_requested_at
            job.trial = TrialOutcome(state="running", subject=self._trial_subject, at=requested_at)
            if job.data is not None and job.data.misfits:
                job.trial.state = "failed"
                job.trial.errors = job.data.misfits
                job.error = " ".join(misfit.problem for misfit in job.data.misfits)
            # Without a copy, the trial would show the table's source to the hub's code.
            elif job.source == "hub" and job.data is not None and job.data.problem:
                remedy = "Ask your administrator to check the dataset's path and its export."
                job.trial.state = "failed"
                job.trial.errors = (Finding(problem=job.data.problem, remedy=remedy),)
        if job.trial.state == "running":
            self._plan.trials[job.id] = JobProcesses(job, self._worker_policy, job.trial.subject)
        return job.trial

    def _check_people(self) -> JobVerdict | None:
        """Ask the steward if the job's people differ from an earlier result's by only a few."""
        job = self._job
        people = job.data.people if job.data else None
        released = self._plan.state.released
        if people is None or people.id in released:
            return None
        # Of two sets, only the one that was identified later knows their difference.
        differences = [
            people.near.get(earlier.id) or earlier.near.get(people.id)
            for earlier in released.values()
        ]
        smallest = min(filter(None, differences), default=None)
        approval = self._consent.job_approval
        if smallest is None or (approval is not None and approval.accepted_people == people.id):
            return None
        job.risk = (
            f"its people differ from those of an earlier result by only "
            f"{count(smallest, 'person', 'people')}, so comparing the two could reveal individuals"
        )
        self._count_refusal()
        return _waiting({"approval": job.risk})

    def _count_refusal(self) -> None:
        study = self._study
        data = self._job.data
        # Until its first release, a site may need many attempts to map and copy its table.
        is_mending = data and data.problem and data.frozen is None and not study.has_started
        if is_mending or self._job.booking in study.refusals:
            return
        study.refusals += (self._job.booking,)
        if len(study.refusals) % REFUSALS_PER_PAUSE == 0:
            study.held = (
                f"this site's data has stopped {len(study.refusals)} jobs of the study, and each "
                "refusal tells the organizer something about it"
            )
            study.held_at = self._plan.now

    def _refusal_by_data(self) -> JobVerdict | None:
        """Return the cause of a failed trial, but only once it has been counted."""
        job = self._job
        is_counted = job.data is not None and job.booking in self._study.refusals
        # Other code could write anything into its outcome.
        if is_counted and job.source == "built-in" and job.trial and job.trial.cause:
            return JobVerdict("refused", job.trial.cause, job.trial.cause)
        return None

    def _record_use(self) -> None:
        """Remember the people and the partners, to compare later jobs with them."""
        job = self._job
        state = self._plan.state
        if job.data is not None and job.data.people is not None:
            state.released = {job.data.people.id: job.data.people} | state.released
        is_recorded = any(map(self._pooled.is_like, self._study.contributions))
        if not (is_recorded or job.offer.evaluate_only or self._grant.disclosure.validates):
            self._study.contributions += (self._pooled.model_copy(update={"at": self._plan.now}),)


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
