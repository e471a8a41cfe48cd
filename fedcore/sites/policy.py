"""Site policies, which limit what workers do and reveal regardless of the coordinator's requests, and the audit log.

`SitePolicy` is the file. `PolicyGuard` enforces it in a worker.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeAlias

from pydantic import AfterValidator, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore._util.files.sync import sync_file
from fedcore._util.process.options import is_loopback
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason, ExitStatus, PublicCause
from fedcore.client.options import check_public, check_url
from fedcore.metrics.statistic import reveals_scores
from fedcore.protocol.conflicts import EVALUATOR, RECORD_PRIVACY, RELAY, find_conflicts
from fedcore.protocol.groups import explain_partial_sums, requires_all_members
from fedcore.protocol.messages import (
    DEFAULT_DELTA,
    MAX_DELTA,
    MIN_DELTA,
    PrivacyPlan,
)
from fedcore.sites.approved_files import ApprovedFiles, read_approved_files, record_outputs
from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.task import RegressionLimits

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from fedcore.client.activity import Abilities
    from fedcore.client.options import WorkerOptions
    from fedcore.protocol.messages import TaskOrder, UpdateReport, Welcome
    from fedcore.sites.offers import Offer

REFUSED = str(PublicCause.POLICY)
"""The only explanation of a refusal that the coordinator gets. The details are in the site's own log and audit log."""
_TOO_FEW_SAMPLES = "it has fewer samples than data.minSamples in the policy"
"""Unlike `REFUSED`, this is not the coordinator's fault, so the job does not need to be approved again."""
REGRESSION, BOOSTING = "fedcore.models.regression:task", "fedcore.models.boosting:BoostingTask"
STATISTICS = "fedcore.tasks.statistics"
_SUMS = "sums"
"""The method of `fedcore.tasks.statistics`."""
_TRAINS = "it wants the site to train, but the policy allows only evaluation"


class HubAddress(Model):
    """An organizer whose jobs the site considers."""

    url: Annotated[str, AfterValidator(check_url)]
    """Address of the hub."""
    key: Annotated[str, Field(min_length=1), AfterValidator(check_public)]
    """Public key of the hub."""
    ca_file: Path | None = None
    """CA certificates to trust for this hub instead of the system's. Relative paths are resolved against the policy file."""


class WorkLimits(Model):
    """Work that a job may request."""

    epochs: float = Field(gt=0)
    """Maximum number of epochs per round."""
    min_epochs: float = Field(0.0, ge=0)
    """Minimum number of epochs per round. With secure aggregation, ``fedcore site run`` raises it to what was approved."""
    rounds: int = Field(ge=1)
    """Maximum number of rounds."""


class MethodLimits(Model):
    """What a strategy may get from one method of the task."""

    calls: int | None = Field(None, ge=1)
    """Maximum number of different requests in a run. If unset, ``limits.rounds``."""
    reply_bytes: int = Field(2**20, ge=1)
    """Maximum size of the arrays in one reply."""


class Data(Model):
    """The data for a job."""

    path: Path | None = None
    """Folder passed to the task. Relative paths are resolved against the policy file."""
    min_samples: int = Field(1, ge=1)
    """Minimum number of samples needed to participate. An update from only a few samples reveals a lot about each."""


class PrivacyCeiling(Model):
    """The total privacy budget of a dataset, across all jobs."""

    ledger: Path
    """File that records the budget spent. Use the same file for all jobs on the same data. Relative paths are resolved against the policy
    file.
    """
    epsilon: float = Field(gt=0)
    """Maximum total epsilon of all jobs in the ledger."""
    delta: float = Field(DEFAULT_DELTA, ge=MIN_DELTA, le=MAX_DELTA)
    """Delta at which the epsilon limit applies."""
    unit: Literal["record", "patient"] = "record"
    """What the limit protects. Jobs with another ``privacy.unit`` are refused."""


class StatisticsRule(Model):
    """What `fedcore.tasks.statistics` may reveal about the site's table."""

    columns: tuple[str, ...] = Field(min_length=1)
    """Columns that may be described."""
    person: str | None = Field(None, min_length=1)
    """Column that identifies a person, such as a patient ID. Thresholds count its distinct values."""
    one_row_per_person: bool = False
    """Set this instead of ``person`` if the table has no such column, and nobody has more than one row."""

    @model_validator(mode="after")
    def _identify_people(self) -> Self:
        if (self.person is not None) == self.one_row_per_person:
            raise ValueError("set either person, the column that identifies a person, or oneRowPerPerson: true")
        if self.person in self.columns:
            raise ValueError(f"{self.person} identifies a person, so it cannot be among the columns")
        return self

    def check(self, parameters: Mapping[str, str], methods: Iterable[str]) -> list[str]:
        """Return the policy violations in a statistics job."""
        from fedcore.tables.statistics.question import read_question  # slow to import, and most workers do not need it

        try:
            unlisted = [f"column {name} may not be described" for name in read_question(parameters) if name not in self.columns]
        except InvalidParameterError as error:
            return [str(error)]
        if list(methods) != [_SUMS]:
            return [*unlisted, f"statistics need a strategy with the methods [{_SUMS}]; see docs/statistics.md"]
        return unlisted


class RelaySettings(Model):
    """A relay whose devices train instead of the site's worker. Fields and defaults match the options of ``fedcore relay``.

    Relative paths are resolved against the policy file.
    """

    devices: int = Field(ge=1, le=1000)
    host: str | None = None
    port: int | None = Field(None, ge=1, le=65535)
    token_key: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    quorum_percent: int | None = Field(None, ge=1, le=100)
    grace_seconds: int | None = Field(None, ge=0, le=600)
    max_norm: float | None = Field(None, gt=0)
    max_samples: int | None = Field(None, ge=1, lt=2**29)

    @model_validator(mode="after")
    def _require_authentication(self) -> Self:
        if (self.tls_cert is None) != (self.tls_key is None):
            raise ValueError("tlsCert and tlsKey must be given together")
        if None in {self.token_key, self.tls_cert} and not is_loopback(self.host or ""):
            raise ValueError("other machines can reach the relay: set tokenKey, tlsCert and tlsKey, or host: 127.0.0.1")
        return self


class JobRule(Model):
    """Permissions for the jobs that match a name."""

    name: str = Field(min_length=1)
    """Name of the job; ``*`` matches any characters."""
    approval: Literal["none", "once", "each"] = "once"
    """When a job needs manual approval: never, once, or again after each start of ``fedcore site run``."""
    entrypoint: str = Field(min_length=1)
    """Function that creates the task, as ``module:function``. It must be installed at the site."""
    code_sha256: str | None = Field(None, pattern="^[0-9a-f]{64}$")
    """Checksum of the project's files, as printed by ``fedcore site check``. If unset, the approved checksum is enforced."""
    parameters: dict[str, str | tuple[str, ...]] = Field({})
    """Allowed values of the job's parameters: a single value, a list, or ``any``. Unlisted parameters are rejected."""
    limits: WorkLimits
    """Work that a job may request."""
    methods: dict[str, MethodLimits] = Field({})
    """Methods of the task that a strategy may call, with their limits. ``train`` is always allowed, and limited only if it is listed."""
    data: Data = Data()
    """The data for the job."""
    secure_aggregation: Literal["required"] | None = None
    """``required``: send updates only with secure aggregation, so that nobody sees them individually (docs/privacy.md)."""
    roster: Path | None = None
    """For secure aggregation: YAML file with the public keys of all accepted peers. Relative paths are resolved against the policy file. If
    unset, ``fedcore site run`` accepts the partners that were approved with the job.
    """
    minimum_cohort: int = Field(3, ge=3)
    """For secure aggregation: minimum number of organizations in a sum. ``fedcore site run`` raises it to what was approved."""
    members: Literal["all", "quorum"] | None = None
    """For secure aggregation: whether a sum must include all workers, or a quorum is enough. If unset, ``all`` with up to four sites.
    With ``all``, jobs that sample their workers are refused.
    """
    clip_norm: float | None = Field(None, gt=0)
    """Clip the delta between an update and the global model to this L2 norm (docs/odd-workers.md)."""
    privacy: PrivacyCeiling | None = None
    """Train only with differential privacy, and only up to this ceiling (docs/differential-privacy.md)."""
    statistics: StatisticsRule | None = None
    """Allow a statistics job to describe these columns (docs/statistics.md)."""
    evaluate_only: bool = False
    """Take part only as an external validation site (``workers.evaluators``), and never train."""
    relay: RelaySettings | None = None
    """Let ``fedcore site run`` start a relay for the site's devices instead of a worker (docs/relays.md)."""
    job_privacy: PrivacyPlan | None = None
    """The job's exact privacy budget. ``fedcore site run`` sets it for its workers from the offer."""
    privacy_slots: int | None = Field(None, ge=1)
    """Number of the site's workers that share this budget. ``fedcore site run`` sets it likewise."""

    def check_parameters(self, parameters: Mapping[str, str]) -> list[str]:
        """Return the policy violations in the job's parameters."""
        listed = self.parameters if self.statistics is None else {"columns": "any", **self.parameters}
        return [
            f'parameter {name} is "{value}"'
            for name, value in parameters.items()
            if (allowed := listed.get(name, ())) != "any" and value not in ({allowed} if isinstance(allowed, str) else allowed)
        ]

    def check_methods(self, methods: Iterable[str]) -> list[str]:
        """Return the policy violations in the methods that the job's strategy may call."""
        allowed = {"train", *self.methods, *([_SUMS] if self.statistics is not None or self.entrypoint.startswith(STATISTICS) else [])}
        return [f"it may call {name}(), which is not listed under methods" for name in methods if name not in allowed]

    def check_work(self, epochs: float, last_round: int) -> list[str]:
        """Return the policy violations in the amount of work."""
        limits = self.limits
        problems = [f"{epochs:g} epochs in one round, at most {limits.epochs:g} are allowed"] if epochs > limits.epochs else []
        problems += [f"{epochs:g} epochs in one round, at least {limits.min_epochs:g} are required"] if epochs < limits.min_epochs else []
        return problems + ([f"round {last_round}, at most {limits.rounds} are allowed"] if last_round > limits.rounds else [])

    def check_privacy(self, plan: PrivacyPlan | None) -> list[str]:
        """Return the policy violations in the job's privacy settings."""
        if self.privacy is not None and plan is None:
            return ["it would train without differential privacy"]
        if self.privacy is not None and plan is not None and plan.unit != self.privacy.unit:
            return [f"it protects each {plan.unit}, but the privacy budget is for each {self.privacy.unit}"]
        offered = self.job_privacy
        # Extra rounds cost no extra budget, and the hub and the coordinator learn about them at different times.
        same = offered is None or (plan is not None and plan.model_copy(update={"rounds": offered.rounds}) == offered)
        return [] if same else ["its privacy budget is not the one that was offered"]

    def check_code(self, entrypoint: str, installed: str) -> list[str]:
        """Return the policy violations in the job's code. ``installed`` is the checksum of the project's files."""
        if entrypoint != self.entrypoint:
            return [f"the entrypoint is {entrypoint}, but the policy requires {self.entrypoint}"]
        changed = self.code_sha256 not in {None, installed}
        return (
            [f"the installed code of {entrypoint} has the checksum {installed}, but the policy requires {self.code_sha256}"]
            if changed
            else []
        )

    @property
    def needs_secure_aggregation(self) -> bool:
        """Whether the rule requires it, or limits its members."""
        return bool(self.secure_aggregation or self.members or self.minimum_cohort > 3)

    def _check_cohort(self, offer: Offer) -> list[str]:
        if not offer.masked:
            return ["it would not use secure aggregation"] if self.needs_secure_aggregation else []
        if offer.cohort is None:
            return ["its hub does not name the other sites"]
        if requires_all_members(self.members, len(offer.cohort.sites)):
            owners = {index: site.name for site in offer.cohort.sites for index in site.indexes}
            if problem := explain_partial_sums(offer.cohort.workers, offer.cohort.per_round, owners):
                return [problem]
        smallest = offer.cohort.smallest
        too_few = f"a sum may have only {smallest} organizations, at least {self.minimum_cohort} are required"
        too_little = self.check_work(offer.cohort.min_epochs, 0) if offer.cohort.min_epochs < self.limits.min_epochs <= offer.epochs else []
        return too_little + ([too_few] if smallest < self.minimum_cohort else [])

    def check(self, offer: Offer, installed: str) -> list[str]:
        """Return all of a job's policy violations."""
        work = self.check_work(offer.epochs, offer.rounds) + self.check_privacy(offer.privacy) + self.check_methods(offer.methods)
        clear = self._check_cohort(offer)
        relay = [] if self.relay is None else _check_relay(offer)
        work += [_TRAINS] if self.evaluate_only and not offer.evaluate_only else []
        if self.statistics is not None:
            work += self.statistics.check(offer.parameters, offer.methods)
            work += ["it has several worker slots for the site, whose table would count more than once"] if len(offer.indexes) > 1 else []
        if offer.entrypoint in {REGRESSION, BOOSTING} and len(offer.indexes) > 1 and "{index}" not in offer.parameters.get("table", ""):
            work += ["it has several worker slots for the site, whose table would count more than once"]
        return self.check_code(offer.entrypoint, installed) + self.check_parameters(offer.parameters) + work + clear + relay


def _check_relay(offer: Offer) -> list[str]:
    """Return why a relay cannot take part in a job."""
    options = [RELAY, *([EVALUATOR] if offer.evaluate_only else []), *([] if offer.privacy is None else [RECORD_PRIVACY])]
    slots = [f"it has {len(offer.indexes)} worker slots for the site, but a relay fills only one"] if len(offer.indexes) > 1 else []
    return slots + [conflict.refusal for conflict in find_conflicts(options)]


class Reveal(Model):
    """What workers may reveal besides weights."""

    metrics: tuple[str, ...] = ()
    """Names of metrics that may leave the site; ``loss`` includes the training loss. A pooled metric leaves as its counts or sums."""
    histograms: bool = False
    """Send the histograms of scores behind AUC, average precision and calibration even without secure aggregation. They show the score
    and the label of single records. Otherwise, only the site's own value is sent.
    """
    comparison: bool = False
    """Show the organizer how the global model and the site's own model perform on the site's data (``evaluation.baselines``). These
    metrics are sent unmasked, even with secure aggregation.
    """
    min_eval_samples: int = Field(0, ge=0)
    """Withhold all metrics if the validation set is smaller, because metrics of a few samples reveal a lot about each."""
    min_count: int = Field(10, ge=1)
    """Suppress statistics of fewer people in `fedcore.tasks.statistics`."""
    min_category_count: int = Field(RegressionLimits().min_category_count, ge=1)
    """Decline a regression if one of the site's categories has fewer rows (docs/regression.md)."""
    max_parameter_ratio: float = Field(RegressionLimits().max_parameter_ratio, gt=0)
    """Decline a regression that has more parameters per complete row."""
    round_samples_to: int = Field(1, ge=1)
    """Round reported sample counts to a multiple of this value, but never to zero."""


class SitePolicy(Model):
    """The policy file. Anything that it does not allow explicitly is refused."""

    hubs: tuple[HubAddress, ...] = ()
    """Organizers whose jobs ``fedcore site run`` considers. If unset, ``--hub`` and ``--hub-key`` are used."""
    jobs: tuple[JobRule, ...] = ()
    """Jobs in which the site participates. The first entry that matches a job's name applies."""
    reveal: Reveal = Reveal()
    """What workers may reveal besides weights."""
    audit: Path | None = None
    """File to which a JSON line is appended for each decision, registration, update, evaluation and refusal. Relative paths are resolved
    against the policy file.
    """
    own_files: tuple[Path, ...] = ()
    """Files and folders in a project that belong to the site, so that an approval covers only the code in them. Relative paths are resolved
    against the policy file. That file and those that it names need not be listed.
    """

    def rule(self, job: str) -> JobRule | None:
        """Return the entry for a job, or None if there is none."""
        return next((rule for rule in self.jobs if fnmatchcase(job, rule.name)), None)


def read_policy(path: Path) -> SitePolicy:
    """Read a policy.

    Raises
    ------
    ValueError
        It cannot be read, or has a field that this version cannot enforce.
    """
    from fedcore.spec.loading import load_settings  # slow to import, and most workers have no policy

    return _located(load_settings(path, SitePolicy), path.absolute())


def _located(policy: SitePolicy, file: Path) -> SitePolicy:
    """Return the policy with absolute paths, and with all files of the site that are known in ``own_files``."""
    folder = file.parent
    own = [file, *(folder / path for path in policy.own_files)]
    own += [Path(data).absolute()] if (data := os.environ.get("FEDCORE_DATA")) else []

    def located(path: Path | None) -> Path | None:
        if path is None:
            return None
        own.append(folder / path)
        return folder / path

    def located_rule(rule: JobRule) -> JobRule:
        data = rule.data.model_copy(update={"path": located(rule.data.path)})
        privacy = None if rule.privacy is None else rule.privacy.model_copy(update={"ledger": located(rule.privacy.ledger)})
        files = {name: located(value) for name, value in rule.relay or () if isinstance(value, Path)}
        relay = None if rule.relay is None else rule.relay.model_copy(update=files)
        return rule.model_copy(update={"data": data, "roster": located(rule.roster), "privacy": privacy, "relay": relay})

    jobs = tuple(map(located_rule, policy.jobs))
    hubs = tuple(hub.model_copy(update={"ca_file": located(hub.ca_file)}) for hub in policy.hubs)
    return policy.model_copy(update={"hubs": hubs, "jobs": jobs, "audit": located(policy.audit), "own_files": tuple(own)})


AuditEvent: TypeAlias = Literal["approved", "called", "contested", "ended", "paused", "refused", "registered", "sent", "waiting"]


def write_audit(path: Path, event: AuditEvent, **more: Any) -> None:
    """Add a line to an audit log, and wait until it is on disk. Raise OSError if it is not, so that nothing is sent unrecorded."""
    line = json.dumps({"at": audit_time(), "event": event, **more})
    is_file = path.is_file() or not path.exists()  # not a pipe or a terminal
    with path.open("a+b" if is_file else "ab") as file:
        size = os.fstat(file.fileno()).st_size if is_file else 0
        is_torn = size > 0 and os.pread(file.fileno(), 1, size - 1) != b"\n"  # a full disk has cut the last line short
        file.write(b"\n" * is_torn + f"{line}\n".encode())
        file.flush()
        if is_file:
            sync_file(file.fileno())


def audit_time() -> str:
    """Return the current time as the audit log has it."""
    return datetime.now(UTC).isoformat(timespec="seconds")


class PolicyGuard:
    """Enforces a policy in one worker. Without one everything is allowed.

    Parameters
    ----------
    options : WorkerOptions
        Specify the policy, the job and the entrypoint.

    Raises
    ------
    WorkerExitError
        The policy cannot be used, or does not allow the job or its code.
    """

    def __init__(self, options: WorkerOptions) -> None:
        self._policy: SitePolicy | None = None
        self._rule: JobRule | None = None
        self._run = ""
        self._files = ApprovedFiles()
        self._own_files: list[Path] = []
        self._has_demands = options.has_demands
        self._samples_unknown = False
        """Whether `min_samples` could not be checked at registration, and applies to each report instead."""
        self._calls: set[str] | None = None
        """One line for each request that this worker has answered, with its run, method, round and checksum."""
        self._calls_file = None if options.state_dir is None else options.state_dir / f"{options.site or 'worker'}-{options.index}.calls"
        self._names = {"job": options.job, "id": options.job_id or None, "index": options.index}
        if options.policy is None:
            return
        try:
            self._policy = read_policy(options.policy)
        except ValueError as error:
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, f"--policy: {error}")) from None
        if self._policy.audit is not None:  # before joining a job, which would otherwise wait for this worker
            with self._auditing():
                self._policy.audit.touch()
        self._rule = self._policy.rule(options.job)
        if self._rule is None:
            self._refuse([f"the policy does not name the job {options.job}"])
            return
        self._own_files += self._policy.own_files
        if options.site_dir is None:  # otherwise `fedcore site run` has listed them, and both must get the same checksum
            self._own_files += [value for name, value in options if isinstance(value, Path) and name != "job_dir"]
        try:
            self._files = read_approved_files(options.entrypoint, options.job_dir, self._own_files)
        except ValueError as error:
            self._refuse([str(error)])
        self._refuse(self._rule.check_code(options.entrypoint, self.code_sha256))

    @property
    def code_sha256(self) -> str:
        """Checksum of the project's files when the worker started; empty without a policy."""
        return self._files.sha256

    def record_outputs(self) -> None:
        """Keep the files that this process creates in the project's folder from changing the checksum."""
        record_outputs(self._files, self._own_files)

    def options(self, given: WorkerOptions) -> WorkerOptions:
        """Return the options with the policy's task settings applied."""
        if self._policy is None or self._rule is None:
            return given
        rule = self._rule
        changes: dict[str, Any] = {
            "data_dir": given.data_dir or rule.data.path,
            "columns": () if rule.statistics is None else rule.statistics.columns,
            "person": None if rule.statistics is None else rule.statistics.person,
            "min_count": self._policy.reveal.min_count,
            "regression": (self._policy.reveal.min_category_count, self._policy.reveal.max_parameter_ratio),
            "secure_aggregation": given.secure_aggregation or rule.needs_secure_aggregation,
            "minimum_cohort": max(given.minimum_cohort, rule.minimum_cohort),
            "members": "all" if given.members == "all" else rule.members or given.members,
            "roster": given.roster or rule.roster,
            "clip_norm": min(filter(None, (given.clip_norm, rule.clip_norm)), default=None),
            "privacy_slots": rule.privacy_slots or given.privacy_slots,
        }
        if rule.privacy is not None:
            if given.privacy_ledger is not None:
                self._refuse(["both the policy and --privacy-ledger set a privacy budget; use only one"])
            changes |= {
                "privacy_ledger": rule.privacy.ledger,
                "epsilon_ceiling": rule.privacy.epsilon,
                "ceiling_delta": rule.privacy.delta,
                "ceiling_unit": rule.privacy.unit,
            }
        return given.model_copy(update=changes)

    # -- decisions -------------------------------------------------------------------------------------------------------------------------

    def check_job(self, welcome: Welcome) -> None:
        """Refuse parameters that are not allowed, before the task is created.

        Raises
        ------
        WorkerExitError
            A parameter is not allowed; the coordinator is not told which.
        """
        if self._rule is not None:
            self._refuse(self._rule.check_parameters(welcome.parameters) + self._rule.check_privacy(welcome.privacy))
            self._refuse(self._rule.check_methods(welcome.methods or ()) if welcome.evaluator is None else [])
            self._refuse([_TRAINS] if self._rule.evaluate_only and welcome.evaluator is None else [])
            if self._rule.statistics is not None:
                self._refuse(self._rule.statistics.check(welcome.parameters, welcome.methods or ()))
                if welcome.replicas >= 3 and welcome.masking is None:
                    self._refuse(["statistics of three or more sites need security.secureAggregation.mode: required"])
        self._run = welcome.run_id
        self.record("registered", run=welcome.run_id, parameters=welcome.parameters)

    def check_run(self, welcome: Welcome, *, relay: bool = False) -> None:
        """Stop the worker if a different run has started at the same address, because the approval applied only to the previous run."""
        # A relay stops too, because its devices may have policies and still know the old run.
        if (self._policy is not None or relay) and welcome.run_id != self._run:
            raise WorkerExitError(ExitStatus(ExitReason.LEFT, "the coordinator has started a different run"))

    def check_order(self, order: TaskOrder) -> None:
        """Refuse more work than is allowed.

        Raises
        ------
        WorkerExitError
            The order exceeds a limit.
        """
        if self._rule is not None and order.kind == "train":
            self._refuse(self._rule.check_work(order.work.epochs if order.work is not None else 0.0, order.round))
        if self._rule is not None and order.baseline is not None:
            self._refuse(self._rule.check_work(order.baseline.epochs, order.baseline.rounds))

    def check_call(self, method: str, round_number: int, request: memoryview, reply_bytes: int | None) -> None:
        """Count a strategy's request against its method's limits. The count survives restarts.

        ``reply_bytes`` is None if the reply has the size of the request.

        Raises
        ------
        WorkerExitError
            The request exceeds a limit of the method.
        """
        if self._rule is None or (limits := self._rule.methods.get(method)) is None:
            return
        self.check_reply(method, request.nbytes if reply_bytes is None else reply_bytes)
        file, prefix = self._calls_file, f"{self._run} {method} "
        if self._calls is None:
            self._calls = set(file.read_text("utf-8").splitlines()) if file is not None and file.exists() else set()
        if (line := f"{prefix}{round_number} {hashlib.sha256(request).hexdigest()}") in self._calls:
            return
        allowed = limits.calls or self._rule.limits.rounds
        if sum(known.startswith(prefix) for known in self._calls) >= allowed:
            self._refuse([f"another call of {method}(), at most {allowed} are allowed"])
        self._calls.add(line)
        if file is not None:
            with file.open("a", encoding="utf-8") as log:
                log.write(f"\n{line}")
        self.record("called", method=method, round=round_number, body=request)

    def check_reductions(self, reductions: Iterable[str]) -> None:
        """Raise `WorkerExitError` if a statistics job asks for anything but sums.

        Together with their sum, a weighted mean of the same summaries would reveal more about each site than the totals do.
        """
        if self._rule is not None and self._rule.statistics is not None:
            self._refuse([f"statistics may only be summed, not reduced with {name}" for name in sorted(set(reductions) - {"sum"})])

    def check_reply(self, method: str, size_bytes: int) -> None:
        """Raise `WorkerExitError` if a reply is larger than the method's limit."""
        if self._rule is not None and (limits := self._rule.methods.get(method)) is not None and size_bytes > limits.reply_bytes:
            self._refuse([f"a reply of {size_bytes} bytes to {method}(), at most {limits.reply_bytes} are allowed (replyBytes)"])

    def _refuse(self, problems: list[str], message: str = REFUSED) -> None:
        """Stop the worker if there are any violations."""
        if problems:
            self.record("refused", problem="; ".join(problems))
            raise WorkerExitError(
                ExitStatus(ExitReason.INVALID, message, detail=f"{'; '.join(problems)}; see --policy", cause=PublicCause.POLICY)
            )

    # -- what leaves the site --------------------------------------------------------------------------------------------------------------

    @property
    def min_samples(self) -> int:
        """Minimum number of samples per update."""
        return 1 if self._rule is None else self._rule.data.min_samples

    def limit_abilities(self, abilities: Abilities) -> Abilities:
        """Return the abilities with which the worker registers, with rounded numbers of samples.

        Raises
        ------
        WorkerExitError
            There are too few samples to take part.
        """
        self._samples_unknown = abilities.samples_unknown if abilities.samples else abilities.eval_samples_unknown
        if not self._samples_unknown and (samples := abilities.samples or abilities.eval_samples) < self.min_samples:
            self._refuse([f"{samples} samples, at least {self.min_samples} are needed to take part"], _TOO_FEW_SAMPLES)
        return replace(abilities, samples=self.rounded(abilities.samples), eval_samples=self.rounded(abilities.eval_samples))

    def release(self, report: UpdateReport, body: memoryview | None = None, *, masked: bool = False, **where: int) -> UpdateReport:
        """Return the part of a report that may leave the site, and write it and the weights in ``body`` to the audit log.

        ``masked`` says whether its metrics and statistics will be sent with secure aggregation.
        """
        if self._policy is not None:
            report = self._apply(self._policy.reveal, report, masked=masked)
        elif masked or self._has_demands:  # only a policy can allow sending scores in the clear
            statistics = {name: text for name, text in report.statistics.items() if masked or not reveals_scores(text)}
            report = report.model_copy(update={"statistics": statistics, "scores": ()})
        if self._policy is not None and self._policy.audit is not None:
            sent = report.model_dump(mode="json", exclude_defaults=True)
            self.record("sent", body=body, **where, **({"metrics_masked": True} if masked else {}), report=sent)
        return report

    def _apply(self, reveal: Reveal, report: UpdateReport, *, masked: bool) -> UpdateReport:
        def allowed(values: Mapping[str, Any], samples: int) -> dict[str, Any]:
            minimum = max(reveal.min_eval_samples, self.min_samples if self._samples_unknown else 0)
            return {name: value for name, value in values.items() if name in reveal.metrics and samples >= minimum}

        def is_safe(statistic: str) -> bool:  # its counts would undo the rounding of the samples
            return masked or (reveal.round_samples_to == 1 and (reveal.histograms or not reveals_scores(statistic)))

        scores = tuple(
            one.model_copy(update={"samples": self.rounded(one.samples), "metrics": allowed(one.metrics, one.samples)})
            for one in report.scores
            if reveal.comparison
        )
        limited = {
            "samples": self.rounded(report.samples),
            "eval_samples": self.rounded(report.eval_samples),
            "metrics": allowed(report.metrics, report.eval_samples),
            "statistics": {name: text for name, text in allowed(report.statistics, report.eval_samples).items() if is_safe(text)},
            "failed_metrics": tuple(allowed(dict.fromkeys(report.failed_metrics), report.eval_samples)),
            "train_loss": report.train_loss if "loss" in reveal.metrics else None,
            "train_metrics": {name: value for name, value in report.train_metrics.items() if name in reveal.metrics},
            "train_failed_metrics": tuple(name for name in report.train_failed_metrics if name in reveal.metrics),
            "scores": scores,
        }
        return report.model_copy(update=limited)

    def rounded(self, samples: int) -> int:
        """Return the sample count to report to the coordinator."""
        step = 1 if self._policy is None else self._policy.reveal.round_samples_to
        return samples if samples <= 0 else max(step, (samples + step // 2) // step * step)

    def record(self, event: AuditEvent, *, body: memoryview | None = None, **more: Any) -> None:
        """Append a line to the audit log, if there is one. Weights are recorded as their length and SHA-256."""
        if self._policy is None or self._policy.audit is None:
            return
        weights = {} if body is None else {"bytes": body.nbytes, "sha256": hashlib.sha256(body).hexdigest()}
        with self._auditing():
            write_audit(self._policy.audit, event, **self._names, **weights, **more)

    @contextmanager
    def _auditing(self) -> Iterator[None]:
        assert self._policy is not None
        try:
            yield
        except OSError as error:
            message = f"cannot write to the audit log {self._policy.audit}: {error.strerror}"
            raise WorkerExitError(ExitStatus(ExitReason.INVALID, message, cause=PublicCause.AUDIT_LOG)) from error
