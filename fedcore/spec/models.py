"""The FederatedJob and its `Spec`, with the defaults and rules that span several sections.

The command line, the coordinator and the operator all parse jobs with these pydantic models. The
sections themselves are in `fedcore.spec.sections`. The docstring of a field is its documentation in
``kubectl explain`` and docs/reference/job.md.
"""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from collections import Counter
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeVar

from pydantic import BaseModel, ConfigDict, Field, model_serializer, model_validator
from pydantic.alias_generators import to_camel, to_snake

from fedcore._util.files.strict_model import Model
from fedcore._util.text import count
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.conflicts import find_conflict
from fedcore.protocol.groups import (
    FEW_SITES,
    MAX_GROUP_SIZE,
    WorkerGroup,
    make_groups,
    split_groups,
)
from fedcore.protocol.messages import (
    FixedPointEncoding,
    PrivacyPlan,
    SecureAggregationTerms,
)
from fedcore.protocol.strategy import FLOWER_ENTRYPOINTS, StepOrder
from fedcore.protocol.weighting import UpdateWeighting
from fedcore.protocol.work_terms import JOB_FIELDS, WorkTerms, plan_epochs
from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.spec.compatibility import SECURE_CEL, conflict_rules, options_of, refused_requests
from fedcore.spec.field_types import JOB_NAME, MAX_SEED, WEEK_SECONDS, YEAR_SECONDS, JobName
from fedcore.spec.immutability import change_rules
from fedcore.spec.indexes import parse_indexes
from fedcore.spec.main_metric import TEST_PREFIX
from fedcore.spec.quorum import required, sample_size
from fedcore.spec.rules import DEPENDENT_DEFAULT, broken_rule, broken_rules, root_rule, rule, rules
from fedcore.spec.sections.aggregation import Aggregation
from fedcore.spec.sections.coordinator import CoordinatorSpec
from fedcore.spec.sections.evaluation import Evaluation
from fedcore.spec.sections.failure_policy import FailurePolicy
from fedcore.spec.sections.metrics import MetricsSpec
from fedcore.spec.sections.privacy import Privacy
from fedcore.spec.sections.quorum import Quorum
from fedcore.spec.sections.security import Security
from fedcore.spec.sections.simulation import Simulation
from fedcore.spec.sections.study import StudySpec
from fedcore.spec.sections.task import ProjectSpec, StrategySpec, TaskSpec
from fedcore.spec.sections.transport import Transport
from fedcore.spec.sections.workers import Workers
from fedcore.spec.sections.workload import Workload

if TYPE_CHECKING:
    from collections.abc import Callable


API_VERSION = "fedcore.dev/v1alpha1"
KIND = "FederatedJob"

_TRAINING_FIELDS = (
    "rounds",
    "strategy",
    "simulation",
    "privacy",
    "workload",
    "aggregation",
    "transport",
    "evaluation",
    "quorum.percent",
    "quorum.min_workers",
    "quorum.grace_seconds",
    "quorum.workers_per_round",
)
"""Attributes of the spec that have no effect in a job that only evaluates."""
_MAX_ROUNDS = 100_000
_MAX_BASELINE_CLIENTS = 32
"""Each simulated client's own model is evaluated on the data of all others."""
_MIN_SECURE_SITES = 3
"""In a sum of two, each site could infer the other's update."""
_ROUNDING_MARGIN = 1.2
"""Factor by which compression may lengthen an update that has been clipped."""

# Parts of messages
_EVALUATION_JOB = "a job in which all workers are evaluators"
_NEEDS_SECURE_MESSAGE = "transport.exactBytes needs secure aggregation"
_LENGTH_PLACEHOLDER = "a script gets {steps} if the job has workload.steps, and otherwise {epochs}"
_OR_TURN_OFF = (
    ', or set security.secureAggregation.mode to "off", which lets the coordinator see each update'
)

# Parts of CEL expressions
_SECURE_MODE = "self.security.secureAggregation.mode"
_TRAINERS = "self.workers.replicas - self.workers.evaluators"
_ONLY_EVALUATES = "self.workers.evaluators == self.workers.replicas"

_ModelT = TypeVar("_ModelT", bound=BaseModel)


def _add_spec_rules(schema: dict[str, Any], model: type[BaseModel]) -> None:
    """Add the CEL rules across the sections of the spec to its JSON schema.

    Each rule is a condition that a valid spec meets, and the message for a spec that does not. Most
    have the form ``the rule does not apply || its requirement holds``. ``&&`` binds more tightly
    than ``||``.
    """
    schema |= rules(
        rule(
            f"{_ONLY_EVALUATES} || has(self.rounds) || has(self.task.analysis)",
            "rounds is required, except for a built-in analysis",
        ),
        rule(
            f"!({_ONLY_EVALUATES}) || has(self.task.initialWeights) && !has(self.rounds)",
            f"{_EVALUATION_JOB} needs task.initialWeights, and has no rounds",
        ),
        rule(
            "!has(self.strategy) || has(self.strategy.entrypoint) || has(self.task.analysis)",
            "a strategy needs an entrypoint",
        ),
        rule(
            f"self.quorum.minWorkers == 1 || self.quorum.minWorkers <= {_TRAINERS}",
            "quorum.minWorkers must not be greater than workers.replicas, without the evaluators",
        ),
        rule(
            "!self.evaluation.baselines || !has(self.simulation)"
            f" || self.simulation.clients <= {_MAX_BASELINE_CLIENTS}",
            f"evaluation.baselines allows at most {_MAX_BASELINE_CLIENTS} simulated clients",
        ),
        rule(
            f"has({_SECURE_MODE}) || {_ONLY_EVALUATES} || !(size(self.workers.sites) in [1, 2])"
            " || has(self.task.analysis) && self.task.analysis == 'validation'",
            'with fewer than 3 sites, set security.secureAggregation.mode: "off"',
        ),
        rule(f"{SECURE_CEL} || !has(self.transport.exactBytes)", _NEEDS_SECURE_MESSAGE),
        rule(
            f"!has(self.simulation) || {_TRAINERS} <= self.simulation.clients"
            " && (!has(self.simulation.clientsPerRound)"
            f" || {_TRAINERS} <= self.simulation.clientsPerRound)",
            "workers.replicas must not be greater than the number of simulated clients in a round",
        ),
        *conflict_rules(model),
    )


class Spec(Model):
    """What to train, with which workers, and when to stop."""

    model_config = ConfigDict(json_schema_extra=_add_spec_rules)

    task: TaskSpec
    """The code that the workers run."""
    strategy: StrategySpec | None = None
    """Your own server-side algorithm. If it is set, ``rounds`` is an upper limit. If unset,
    ``aggregation`` applies."""
    study: StudySpec | None = None
    """What the sites' data stewards are told about the job. It can change at any time; each site
    then has to approve the job again."""
    project: ProjectSpec | None = None
    """A project's files and packages, for pods whose image lacks them (Kubernetes only).
    ``kubectl fedjob submit`` sets it."""
    rounds: int = Field(0, ge=1, le=_MAX_ROUNDS, json_schema_extra=DEPENDENT_DEFAULT)
    """Number of rounds to train. Can be increased while the job runs, or after it has succeeded,
    which continues it.
    If unset, the limit of ``task.analysis``, or none in a job that only evaluates. Other jobs must
    set it."""
    workers: Workers
    """Number and pods of the workers."""
    profile: Annotated[str, Field(min_length=1, max_length=63)] | None = None
    """Profile of the cluster with the nodes, images, identity and storage for this job (Kubernetes
    only). If unset, ``default``."""
    quorum: Quorum = Quorum()
    """Number of updates that a round needs, and how long it waits for them."""
    workload: Workload = Workload()
    """How much each worker trains in a round."""
    evaluation: Evaluation = Evaluation()
    """When the global model is evaluated, which one is the best, and when training stops early."""
    aggregation: Aggregation = Aggregation()
    """How updates are aggregated into the next global model."""
    transport: Transport = Transport()
    """How updates and the global model are transferred."""
    simulation: Simulation | None = None
    """Simulated clients, which the workers train in turn.

    If unset, each worker trains on its own data. ``fedcore run --simulate`` sets it.
    """
    coordinator: CoordinatorSpec = CoordinatorSpec()
    """Pod and checkpoints of the coordinator, which averages the updates."""
    failure_policy: FailurePolicy = FailurePolicy()
    """How failed processes are restarted."""
    seed: int = Field(0, ge=0, le=MAX_SEED)
    """Seed of all random choices in the job."""
    suspend: bool = False
    """Stop the job and delete its pods; keep its state so that it can be resumed. The images,
    templates, data and profile of a suspended job can be changed."""
    resume_count: int | None = Field(None, ge=0, le=100_000)
    """Increase it to continue a job that has failed or stopped early (Kubernetes only).
    ``kubectl fedjob resume`` does so."""
    startup_deadline_seconds: int = Field(
        1800, ge=0, le=WEEK_SECONDS, json_schema_extra=DEPENDENT_DEFAULT
    )
    """Time limit until enough workers for a quorum are ready. 0 means no limit. If unset, 1800, or
    no limit in a job with sites."""
    active_deadline_seconds: int | None = Field(None, ge=1, le=YEAR_SECONDS)
    """Limit on the time for which the job runs. That time adds up across stops and preemptions, and
    is reset when a job that has ended is continued."""
    ttl_seconds_after_finished: int | None = Field(None, ge=0, le=YEAR_SECONDS)
    """Time after the job ends at which the FederatedJob is deleted. If unset, the job's profile
    decides, and by default keeps it. The checkpoint volume is kept by default."""
    clean_pod_policy: Literal["Running", "All", "None"] = "Running"
    """Pods to delete when the job has ended: those that are still running, all, or none."""
    metrics: MetricsSpec = MetricsSpec()
    """The coordinator's Prometheus metrics."""
    security: Security = Security()
    """Encryption between workers and coordinator, and secure aggregation."""
    privacy: Privacy | None = None
    """Differential privacy. If unset, no noise is added."""

    # -- values that follow from several sections --------------------------------------------------

    @property
    def only_evaluates(self) -> bool:
        """Whether the job evaluates a model without training it."""
        return not self.workers.trainers

    @property
    def validates(self) -> bool:
        """Whether the job measures a finished model, with evaluators or as an analysis."""
        return self.only_evaluates or self.task.analysis == "validation"

    @property
    def needs_studies(self) -> bool:
        """Whether the job has sites, a study or an analysis, which are not part of the core."""
        return bool(self.workers.sites) or self.study is not None or self.task.analysis is not None

    @property
    def clients(self) -> int:
        """Number of data holders: the workers, or the clients that they simulate."""
        return self.workers.trainers if self.simulation is None else self.simulation.clients

    @property
    def needed_workers(self) -> tuple[int, int]:
        """How many workers the job needs, and among how many of the lowest indexes."""
        workers = self.workers
        if self.only_evaluates:
            return workers.replicas, workers.replicas
        return required(self.quorum, workers.trainers), workers.trainers

    @property
    def algorithm_name(self) -> str:
        """How updates are combined, for display: ``fedavg + fedadam``, for example."""
        if self.strategy is not None:
            return "strategy"
        if self.aggregation.server_optimizer is not None:
            return f"{self.aggregation.algorithm} + {self.aggregation.server_optimizer}"
        return self.aggregation.algorithm

    @property
    def requested_metrics(self) -> list[str]:
        """For a script: the metrics that its study names, other than those asked for by default."""
        if self.task.script is None or self.study is None:
            return []
        return [name for name in self.study.metrics if name not in StudySpec().metrics]

    @property
    def planned_epochs(self) -> float | None:
        """For a script: the epochs that a worker trains in the whole job if it is never late."""
        if self.task.script is None:
            return None
        return plan_epochs(self.rounds, self.workload.epochs)

    @property
    def work_terms(self) -> WorkTerms:
        """The settings that the training code is told."""
        values = {}
        for term, field in JOB_FIELDS.items():
            attributes = ".".join(map(to_snake, field.path.split(".")))
            values[term] = attrgetter(attributes)(self)
        return WorkTerms(**values)

    @property
    def min_epochs(self) -> float:
        """The least that any worker trains in a round."""
        workload = self.workload
        if workload.policy == "fixed":
            return workload.epochs
        if workload.min_epochs is not None:
            return workload.min_epochs
        return workload.epochs / 2 if self._is_secure else workload.epochs / 10

    @property
    def min_fraction(self) -> float:
        """`min_epochs` as a fraction of the full work."""
        return self.min_epochs / self.workload.epochs

    @property
    def weighting(self) -> UpdateWeighting:
        """How the updates are weighted in the mean."""
        return UpdateWeighting(self.aggregation.has_equal_weights, self.min_fraction)

    @property
    def quantizes_uploads(self) -> bool:
        """Whether updates are sent as int8 deltas. For masked updates, see `encoding`."""
        return self.transport.compression and not self._is_secure

    @property
    def compresses_downloads(self) -> bool:
        """Whether each global model is rounded, so that workers can download it as a delta."""
        # Flower's ServerApp keeps its own copy of the model, which FedCore cannot round.
        if self.strategy is not None and self.strategy.entrypoint.startswith(FLOWER_ENTRYPOINTS):
            return False
        return self.transport.compression

    @property
    def task_parameters(self) -> dict[str, str]:
        """The parameters of the task or script, with those that follow from the job's study."""
        parameters = self.task.worker_parameters
        study = self.study or StudySpec()
        if study.codebook is not None and self.task.script is None:
            parameters["codebook"] = study.codebook.model_dump_json(exclude_defaults=True)
        if self.task.analysis is None:
            return parameters

        names = {index: f"site-{index}" for index in range(self.clients)}
        for site in self.workers.sites:
            names |= dict.fromkeys(parse_indexes(site.indexes), site.name)
        parameters.setdefault("sites", " ".join(names[index] for index in sorted(names)))
        if study.terms is not None and study.terms.pooled_thresholds and not self.validates:
            parameters.setdefault("thresholds", "pooled")
        return parameters

    @property
    def step_order(self) -> StepOrder:
        """What the strategy of the job is told in every step."""
        assert self.strategy is not None
        return StepOrder(
            entrypoint=self.strategy.entrypoint,
            parameters=dict(self.strategy.parameters),
            task_parameters=self.task_parameters,
            methods=self.strategy.methods,
            seed=self.seed,
            rounds=self.rounds,
            client_count=self.clients,
            refused_requests=refused_requests(self),
            timeout_seconds=self.strategy.timeout_seconds,
            has_sites=bool(self.workers.sites),
            has_equal_weights=self.aggregation.has_equal_weights,
            has_baselines=self.evaluation.baselines,
        )

    @property
    def client_privacy(self) -> Privacy | None:
        """The privacy settings if the coordinator adds the noise, otherwise None."""
        if self.privacy is not None and self.privacy.unit == "client":
            return self.privacy
        return None

    @property
    def keeps_failure_logs(self) -> bool:
        """Whether a failed worker's log may leave its pod. It can quote what the job protects."""
        return self.privacy is None and self.masking is None

    @property
    def privacy_plan(self) -> PrivacyPlan | None:
        """The plan from which workers calibrate their noise, or None if they add none."""
        if self.privacy is None or self.client_privacy is not None:
            return None
        return PrivacyPlan(
            **self.privacy.model_dump(exclude={"reveal_metrics"}),
            rounds=self.rounds,
            epochs=self.workload.epochs,
            steps=self.workload.steps,
        )

    # -- secure aggregation ------------------------------------------------------------------------

    @property
    def masking(self) -> SecureAggregationTerms | None:
        """The job's requirements for secure aggregation, or None if it is off."""
        if not self._is_secure:
            return None
        secure = self.security.secure_aggregation
        return SecureAggregationTerms(
            format=SUM_FORMAT,
            entrypoint=self.task.worker_entrypoint,
            min_epochs=self.min_epochs,
            max_epochs=self.workload.epochs,
            # Besides the colluding organizations, a sum needs two honest ones, which hide each
            # other's updates.
            minimum_cohort=max(secure.minimum_cohort, secure.colluding + 2),
            colluding=secure.colluding,
            per_round=self.quorum.workers_per_round,
        )

    @property
    def encoding(self) -> FixedPointEncoding | None:
        """The encoding of the updates for secure aggregation, or None if it is off."""
        transport = self.transport
        if not self._is_secure:
            return None
        fields = {"max_norm": self.aggregation.max_norm}
        if transport.compression:
            sampled = sample_size(self.quorum, self.workers.trainers)
            fields["compressed_terms"] = min(sampled, MAX_GROUP_SIZE)
        if transport.exact_bytes is not None:
            fields["exact_bytes"] = transport.exact_bytes
        return FixedPointEncoding.model_validate(fields)

    def groups(self, round_number: int) -> list[WorkerGroup]:
        """Return a round's secure aggregation groups, or none if secure aggregation is off."""
        masking = self.masking
        if masking is None:
            return []
        indexes = split_groups(self.workers.trainers, masking.per_round, self.seed, round_number)
        return make_groups(
            indexes, self.workers.organisations, masking.colluding, masking.minimum_cohort
        )

    @property
    def smallest_cohort(self) -> int:
        """The fewest organizations that a secure sum of this job can have, or 0 if it has none."""
        # With a single group, the sum has at least the updates that the quorum requires. With
        # several, the quorum says nothing about any one of them.
        updates = 0
        if len(self.groups(1)) == 1:
            updates = required(self.quorum, self.workers.trainers)
        return min(
            (group.fewest_organizations(updates) for group in self._worst_case_groups), default=0
        )

    @property
    def _is_secure(self) -> bool:
        return self.security.secure_aggregation.mode == "required"

    @property
    def _worst_case_groups(self) -> list[WorkerGroup]:
        """The groups of the round that needs the most members to unmask its sums."""
        masking = self.masking
        sampled = sample_size(self.quorum, self.workers.trainers)
        if masking is None or sampled == self.workers.trainers:
            return self.groups(1)  # all rounds have the same groups

        # At worst, each group is filled with the slots of the largest organizations.
        largest_first: list[str] = []
        for name, slots in Counter(self.workers.organisations).most_common():
            largest_first += [name] * slots
        indexes = [range(len(group)) for group in split_groups(sampled)]
        return make_groups(indexes, largest_first, masking.colluding, masking.minimum_cohort)

    # -- validators --------------------------------------------------------------------------------
    # They run in this order, and each sees the defaults that those before it have filled in.

    @model_validator(mode="after")
    def _check_evaluation_job(self) -> Self:
        """Check that a job that only evaluates has a model, and no settings for training."""
        if not self.only_evaluates:
            return self
        if self.task.initial_weights is None:
            raise broken_rule(
                "workers.evaluators",
                f"{_EVALUATION_JOB} needs task.initialWeights; "
                "to train, raise replicas, which includes them",
            )

        # Report each training setting that differs from its default, by its path in the job file.
        defaults = Spec.model_construct(task=self.task, workers=self.workers)
        unused_paths = []
        for field in _TRAINING_FIELDS:
            value_in = attrgetter(field)
            if value_in(self) != value_in(defaults):
                unused_paths.append(".".join(map(to_camel, field.split("."))))
        if self._is_secure:
            unused_paths.append("security.secureAggregation")
        if unused_paths:
            message = f"has no effect in {_EVALUATION_JOB}; remove it"
            raise broken_rules([(path, message) for path in unused_paths])
        return self

    @model_validator(mode="after")
    def _check_rounds_and_strategy(self) -> Self:
        """Require the fields that only a built-in analysis can leave out."""
        if self.only_evaluates or self.task.analysis is not None:
            return self
        if not self.rounds:
            raise broken_rule("rounds", f"missing; allowed: a whole number from 1 to {_MAX_ROUNDS}")
        if self.strategy is not None and not self.strategy.entrypoint:
            raise broken_rule("strategy.entrypoint", "missing; name the strategy as module:class")
        return self

    @model_validator(mode="after")
    def _expand_analysis(self) -> Self:
        """Fill in the strategy and the rounds of a built-in analysis."""
        if self.task.analysis is None:
            return self
        analysis = BUILT_IN_ANALYSES[self.task.analysis]
        if self.workers.evaluators and not analysis.has_evaluators:
            raise broken_rule(
                "workers.evaluators",
                "this analysis has no validation sites; validate a fit with `fedcore evaluate`",
            )
        if self.only_evaluates:
            return self
        strategy = self.strategy or StrategySpec()

        # The user must not choose another entrypoint or other methods. Besides the defaults, the
        # analysis's own values are accepted, because a job that FedCore has written to a file has
        # them.
        has_other_entrypoint = strategy.entrypoint not in {"", analysis.strategy}
        has_other_methods = strategy.methods not in {StrategySpec().methods, analysis.methods}
        if has_other_entrypoint or has_other_methods:
            raise broken_rule(
                "strategy", "task.analysis brings its own strategy; remove entrypoint and methods"
            )

        strategy = _replace(strategy, entrypoint=analysis.strategy, methods=analysis.methods)
        rounds = self.rounds
        if not rounds:
            rounds = min(analysis.rounds(self.task.parameters, strategy.parameters), _MAX_ROUNDS)
        return _replace(self, strategy=strategy, rounds=rounds)

    @model_validator(mode="after")
    def _default_to_secure_aggregation(self) -> Self:
        """Turn secure aggregation on if sites train, unless the job sets the mode."""
        secure = self.security.secure_aggregation
        if secure.mode is not None or not self.workers.sites or self.validates:
            return self
        if len(self.workers.sites) < _MIN_SECURE_SITES:
            raise broken_rule(
                "workers.sites",
                f"fewer than {_MIN_SECURE_SITES} sites cannot hide each other's updates; "
                f"add sites{_OR_TURN_OFF}",
            )
        secure = _replace(secure, mode="required")
        return _replace(self, security=_replace(self.security, secure_aggregation=secure))

    @model_validator(mode="after")
    def _check_length_of_script(self) -> Self:
        """Refuse a placeholder for the job's length in a unit that the job does not count."""
        if self.task.script is None:
            return self
        missing = "{steps}" if self.workload.steps is None else "{epochs}"
        if any(missing in argument for argument in self.task.script.args):
            raise broken_rule("task.script.args", _LENGTH_PLACEHOLDER)
        return self

    @model_validator(mode="after")
    def _check_exact_bytes(self) -> Self:
        """Refuse ``transport.exactBytes`` in a job without secure aggregation."""
        if self._is_secure or self.transport.exact_bytes is None:
            return self
        advice = "remove it, or set security.secureAggregation.mode to required"
        raise broken_rule("transport.exactBytes", f"{_NEEDS_SECURE_MESSAGE}; {advice}")

    @model_validator(mode="after")
    def _fill_in_secure_defaults(self) -> Self:
        """Default to a quorum that is large enough to unmask the sums."""
        if not self._is_secure or "percent" in self.quorum.model_fields_set:
            return self
        percent = max(self.quorum.percent, self._percent_to_unmask())
        return _replace(self, quorum=_replace(self.quorum, percent=percent))

    def _percent_to_unmask(self) -> int:
        """Return the lowest ``quorum.percent`` with which every round can unmask its sums."""
        # By default, a few sites join only sums of all sites.
        if 0 < len(self.workers.sites) <= FEW_SITES:
            return 100
        sampled = sample_size(self.quorum, self.workers.trainers)
        needed = sum(group.threshold for group in self._worst_case_groups)
        if needed >= sampled:
            return 100
        # The quorum is rounded up, so it only has to be above one worker fewer.
        return 100 * (needed - 1) // sampled + 1

    @model_validator(mode="after")
    def _check_options_combine(self) -> Self:
        """Refuse options that conflict, and a ``maxNorm`` that clipped updates could exceed."""
        conflict = find_conflict(options_of(self))
        if conflict is not None:
            raise broken_rule(conflict.option.path, conflict.message)

        # Compression rounds an update after it was clipped, which can raise its norm above
        # `clipNorm`. So `maxNorm` needs a margin.
        clip_norm = self.aggregation.clip_norm
        max_norm = self.aggregation.max_norm
        if not self.quantizes_uploads or clip_norm is None or max_norm is None:
            return self
        if max_norm < _ROUNDING_MARGIN * clip_norm:
            raise broken_rule(
                "aggregation.maxNorm",
                "transport.compression rounds updates after clipping them; "
                f"allow {_ROUNDING_MARGIN} times clipNorm",
            )
        return self

    @model_validator(mode="after")
    def _check_sums_can_be_unmasked(self) -> Self:
        """Check that the workers, the sampling and the quorum suffice for secure aggregation."""
        if self.masking is None:
            return self
        trainers = self.workers.trainers
        sampled = sample_size(self.quorum, trainers)
        is_sampling = sampled < trainers
        groups = self._worst_case_groups  # of the round that needs the most members to unmask

        # If too many sampled workers drop out, a whole second sample replaces them, so the job
        # needs enough workers for two samples.
        if is_sampling and trainers < 2 * sampled:
            raise broken_rule(
                "quorum.workersPerRound",
                f"with secure aggregation, replacing a sample takes {sampled} other workers; "
                f"use at most {trainers // 2}, or remove it{_OR_TURN_OFF}",
            )

        # The workers of a round are split into groups, each with a masked sum of its own. Each
        # group needs enough organizations to hide each other's updates.
        for group in groups:
            organizations = len(set(group.organisations.values()))
            if organizations >= group.minimum_cohort:
                continue
            need = f"secure aggregation needs {group.minimum_cohort} organizations"
            if is_sampling:
                raise broken_rule(
                    "quorum.workersPerRound",
                    f"{need}, and a round may sample only {organizations}; "
                    f"raise or remove it{_OR_TURN_OFF}",
                )
            where = "the job"
            if len(groups) > 1:
                # Workers are dealt out to the groups in turn, so these are the group's first two.
                where = f"the group of workers {group.number}, {group.number + len(groups)}, ..."
            raise broken_rule(
                "security.secureAggregation",
                f"{need}, and {where} has {organizations}; add sites{_OR_TURN_OFF}",
            )

        # A round that closes with its quorum must have enough members to unmask all sums.
        # The threshold of a group is the number of its members that this takes.
        needed = sum(group.threshold for group in groups)
        quorum_size = required(self.quorum, trainers)
        if quorum_size < needed:
            raise broken_rule(
                "security.secureAggregation",
                f"secure aggregation needs {needed} of {sampled} workers, "
                f"but the quorum requires only {quorum_size}; raise quorum.percent{_OR_TURN_OFF}",
            )
        return self

    @model_validator(mode="after")
    def _check_simulation(self) -> Self:
        """Check that there are enough simulated clients for the workers, and few for baselines."""
        if self.simulation is None:
            return self
        # Each worker needs a client to train.
        if self.workers.trainers > self.simulation.sample_size:
            clients = count(self.simulation.sample_size, "simulated client")
            raise broken_rule(
                "workers.replicas", f"{self.workers.trainers} is above the {clients} of a round"
            )
        if self.evaluation.baselines and self.clients > _MAX_BASELINE_CLIENTS:
            raise broken_rule(
                "evaluation.baselines",
                "each client's model is evaluated on each client's data, "
                f"so at most {_MAX_BASELINE_CLIENTS} can be simulated, not {self.clients}",
            )
        return self

    @model_validator(mode="after")
    def _check_main_metric_is_sent(self) -> Self:
        """Refuse a main metric that the workers of a private job keep to themselves."""
        metric = self.evaluation.metric
        privacy = self.privacy
        if not metric or privacy is None or privacy.reveal_metrics:
            return self
        # The test sets of evaluators are not protected.
        if self.workers.evaluators and metric.startswith(TEST_PREFIX):
            return self
        if any(noisy.name == metric for noisy in privacy.metrics):
            return self

        advice = "add it to privacy.metrics"
        if privacy.unit == "client":
            advice = "set privacy.revealMetrics"
        raise broken_rule(
            "evaluation.metric",
            f'the workers of this private job do not send "{metric}"; {advice}, or use a test set',
        )

    @model_validator(mode="after")
    def _fill_in_site_deadlines(self) -> Self:
        """Default to longer deadlines with sites, which may need days to approve or to repair."""
        if not self.workers.sites:
            return self
        defaults: dict[str, Any] = {}
        if "startup_deadline_seconds" not in self.model_fields_set:
            defaults["startup_deadline_seconds"] = 0  # no limit
        if self.quorum.loss_grace_period_seconds is None:
            defaults["quorum"] = _replace(self.quorum, loss_grace_period_seconds=WEEK_SECONDS)
        return _replace(self, **defaults)

    @model_validator(mode="after")
    def _check_quorum(self) -> Self:
        """Check that a round can reach its quorum, and that the quorum suffices for aggregation."""
        if self.only_evaluates:
            return self
        trainers = self.workers.trainers
        quorum = self.quorum

        # A round cannot get more updates than it selects workers.
        if quorum.min_workers > sample_size(quorum, trainers):
            if quorum.min_workers <= trainers:
                limit = f"workersPerRound ({quorum.workers_per_round})"
            elif self.workers.evaluators:
                limit = f"the {count(trainers, 'worker that trains', 'workers that train')}"
            else:
                limit = f"workers.replicas ({trainers})"
            raise broken_rule(
                "quorum.minWorkers", f"{quorum.min_workers} is above {limit}, so no round could end"
            )

        # A round that closes with its quorum must have enough updates for the algorithm.
        needed = self.aggregation.rule.min_updates
        if self.simulation is not None and self.simulation.sample_size < needed:
            raise broken_rule(
                "aggregation.algorithm",
                f"{self.aggregation.algorithm} needs {needed} updates, but a round has only "
                f"{count(self.simulation.sample_size, 'simulated client')}",
            )
        quorum_size = required(quorum, trainers)
        if self.simulation is None and quorum_size < needed:
            raise broken_rule(
                "aggregation.algorithm",
                f"{self.aggregation.algorithm} needs {needed} updates, "
                f"but the quorum requires only {quorum_size} of {trainers}; "
                "raise quorum.percent or quorum.minWorkers",
            )
        return self

    @model_serializer(mode="wrap")
    def _omit_zero_rounds(self, serialize: Callable[[Self], dict[str, Any]]) -> dict[str, Any]:
        """Leave out the 0 that stands for unset ``rounds``, which a job file may not contain."""
        fields = serialize(self)
        if not self.rounds:
            fields.pop("rounds", None)
        return fields


def _replace(model: _ModelT, **fields: Any) -> _ModelT:
    """Return a copy of a frozen model with other values, which are not validated."""
    return model.model_copy(update=fields)


NAME_RULE = root_rule(
    "metadata",
    f"self.metadata.name.size() <= 45 && self.metadata.name.matches('{JOB_NAME}')",
    "the name must have at most 45 lowercase letters, digits and '-', a letter first, no '-' last",
)


class Metadata(BaseModel):
    """The metadata that FedCore reads. The API server checks the rest."""

    model_config = ConfigDict(
        frozen=True,
        extra="allow",
        strict=True,
        alias_generator=to_camel,
        populate_by_name=True,
        use_attribute_docstrings=True,
    )

    name: JobName
    """Name of the job: at most 45 lowercase letters, digits and "-"."""
    namespace: str | None = None
    """Namespace on a cluster."""
    uid: str | None = None
    """Unique ID from the API server."""
    generation: int | None = None
    """Number of changes to the spec, counted by the API server."""
    labels: dict[str, str] | None = None
    """Labels of the job."""
    annotations: dict[str, str] | None = None
    """Annotations of the job."""


class FederatedJob(Model):
    """Trains one model on the data of several workers, without moving that data."""

    model_config = ConfigDict(json_schema_extra=rules(NAME_RULE, *change_rules()))

    api_version: Literal["fedcore.dev/v1alpha1"]
    """Version of the API."""
    kind: Literal["FederatedJob"]
    """Kind of the resource."""
    metadata: Metadata
    """Name, labels and annotations."""
    spec: Spec
    """What to train, with which workers, and when to stop."""
    status: dict[str, Any] | None = None
    """Written by the operator, ignored in a job file."""

    @property
    def name(self) -> str:
        """The job's name."""
        return self.metadata.name


def local_tls(job: FederatedJob) -> bool:
    """Return whether a local run uses TLS, which it does only if the job file asks for it.

    The default is meant for clusters; loopback needs no encryption.
    """
    return (
        "security" in job.spec.model_fields_set
        and "tls" in job.spec.security.model_fields_set
        and job.spec.security.tls
    )
