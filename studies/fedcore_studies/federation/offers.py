"""Messages between a hub and a site: the studies and jobs on offer, and the site's report.

A **hub** is an organizer's single endpoint: ``fedcore hub serve``, or a cluster's gateway.
At ``/site/RPC2`` under this endpoint, the site calls
``fedcore.challenge``, authenticates with the response (`fedcore.protocol.auth.keys.prove` with
index and attempt 0), and calls ``fedcore.jobs``. The hub signs its response, so that proxies cannot
tamper with it.

A job's files are at ``/site/RPC2`` under `Offer.path`, where the site authenticates in the same way
against `Offer.coordinator_key`. ``fedcore.project`` returns the archive of its code, and
``fedcore.results`` returns the signed results once the job has ended. ``fedcore.model`` is for a
site that has missed the final model (`fedcore_studies.federation.final_model`).
"""

from __future__ import annotations

import hashlib
import json
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple, Self, TypeAlias

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator, model_validator
from pydantic.alias_generators import to_camel
from pydantic_core import from_json

from fedcore.engine.welcome import make_welcome
from fedcore.protocol.auth.keys import show_fingerprint
from fedcore.protocol.cohort import NOBODY, ORGANIZER
from fedcore.protocol.disclosure import DATASET_NAME
from fedcore.protocol.groups import SumMembers, decide_members
from fedcore.protocol.messages import MAX_WORKERS, PrivacyPlan, Welcome
from fedcore.protocol.run_files import REPORT
from fedcore.protocol.strategy import FILE_NAME
from fedcore.protocol.work_terms import MAX_STEPS, WorkTerms
from fedcore.spec import StudySpec
from fedcore.spec.analyses import find_protocol
from fedcore.spec.literals import MAX_PARAMETER_CHARS
from fedcore.spec.sections.task import REQUIREMENT
from fedcore_studies.disclosure_level import has_custom_strategy
from fedcore_studies.federation.errors import OfferTooLargeError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from fedcore.spec import Site, Spec
    from fedcore.spec.sections.study import StudyTerms

MAX_REASON_CHARS = 200
MAX_JOBS = 1000
"""Maximum number of jobs in a site's report."""
MAX_OPEN_OFFERS = 100
"""How many jobs of one hub a site keeps without having agreed to them. Offers and archives have a
limited size, so this bounds the space that they take."""
MAX_NOTE_CHARS = 2000
MAX_RESULTS_BYTES = 8 * 2**20
"""Maximum size of the archive with a job's results."""
_RESULT_SUFFIXES = (".csv", ".json", ".txt", ".md", ".svg", ".png", ".safetensors")
MAX_OFFER_BYTES = 2**19
QUEUED = "Queued"
"""`Offer.phase` of a job that has no coordinator for the moment. Sites decide on it, but start no
worker."""
DELIVERING = "Delivering"
"""`Offer.phase` of a job that has succeeded, for a site that still lacks its final model."""
IN_QUEUE = "it is queued on its cluster, and goes on by itself when its turn comes"
"""The reason that a site reports while its training waits for an allocation."""
SiteState: TypeAlias = Literal["waiting", "ready", "paused", "declined", "refused", "done"]
"""What a site tells the hub about a job. ``waiting`` covers its trial too, whatever the outcome. A
steward declines, and a policy refuses. ``done`` means that the job has ended, and that the site
needs nothing more.
"""
_PROGRESS = {"phase", "stopped", "restarts", "contested", "pending", "suspended"}
_NOT_TERMS = {
    "uid",
    "name",
    "namespace",
    "path",
    "coordinator_key",
    "submitted",
    "analysis_protocol",
    "hub_version",
    *_PROGRESS,
}
"""The fields of an `Offer` that locate the job or change while it runs. An approval covers all
others."""
_NOT_SETTINGS = {
    "run_id",
    "index",
    "evaluator",
    "parameters",
    "privacy",
    "dataset",
    "disclosure",
    "masking.entrypoint",
}
"""The terms of a `Welcome` that differ between runs and slots, or have their own field in an
`Offer`."""


def qualify_study(namespace: str, name: str) -> str:
    """Return a study's key in `SiteReport.studies`. Only a gateway has namespaces."""
    return f"{namespace}/{name}" if namespace else name


def is_result_name(name: str) -> bool:
    """Return whether a file may be among a site's results, which nobody reviews."""
    if not FILE_NAME.fullmatch(name):
        return False
    return name == REPORT or name.endswith(_RESULT_SUFFIXES)


def list_settings(welcome: Welcome) -> dict[str, str]:
    """Return the remaining terms of a welcome as JSON, by names such as ``clip_norm`` and
    ``encoding.width``.
    """
    flat: dict[str, Any] = {}
    for name, value in welcome.terms.items():
        if name in _NOT_SETTINGS:
            continue
        if isinstance(value, dict):
            flat |= {f"{name}.{part}": entry for part, entry in value.items()}
        else:
            flat[name] = value
    return {
        name: json.dumps(value, sort_keys=True)
        for name, value in flat.items()
        if value is not None and name not in _NOT_SETTINGS
    }


def _parse_settings(settings: Mapping[str, str]) -> dict[str, Any]:
    """Return the members of a welcome in a result of `list_settings`, except the nested ones."""
    return {name: from_json(text) for name, text in settings.items() if "." not in name}


_SiteName = Annotated[str, Field(max_length=45, pattern=r"^[a-z][a-z0-9-]*$")]
_SiteNames = Annotated[tuple[_SiteName, ...], Field(max_length=MAX_WORKERS, fail_fast=True)]
_Slot = Annotated[int, Field(ge=0, lt=MAX_WORKERS)]
_StudyKey = Annotated[str, Field(max_length=128)]
_Uid = Annotated[str, Field(max_length=64)]


class _Message(BaseModel):
    """Base of the messages.

    An unknown field may be a term, which a site must not ignore. Fields that have their defaults
    are not sent, so a new field affects only the jobs that use it. A default must never change.
    """

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        alias_generator=to_camel,
        populate_by_name=True,
        allow_inf_nan=False,
    )


class Partner(_Message):
    """A site of a job with secure aggregation."""

    name: _SiteName
    indexes: tuple[_Slot, ...] = Field(fail_fast=True)
    public_key: str | None = None
    """None if the organizer does not have it yet."""


class CohortTerms(_Message):
    """The partners with whom a site's updates are summed. A site's approval covers every field."""

    workers: int = Field(ge=1, le=MAX_WORKERS)
    """Number of slots in the job. Those that belong to no site are the organizer's."""
    sites: tuple[Partner, ...] = Field(fail_fast=True)
    """All sites, including the one that gets the offer."""
    smallest: int
    """The minimum number of organizations in a sum."""
    min_epochs: float
    per_round: int | None = Field(None, ge=1)
    """Number of workers that a round samples, if not all of them."""

    @classmethod
    def of(cls, spec: Spec) -> Self | None:
        """Return the terms of a job, or None if it has no secure aggregation."""
        if spec.masking is None:
            return None
        sites = []
        for site in spec.workers.sites:
            indexes = tuple(sorted(index for index in site.slots if index < spec.workers.trainers))
            if indexes:
                sites.append(Partner(name=site.name, indexes=indexes, public_key=site.public_key))
        return cls(
            workers=spec.workers.trainers,
            sites=tuple(sites),
            smallest=spec.smallest_cohort,
            min_epochs=spec.masking.min_epochs,
            per_round=spec.masking.per_round,
        )

    @property
    def is_consistent(self) -> bool:
        """Whether each partner has its own name, key and slots.

        Otherwise a sum has fewer organizations than it seems.
        """
        slots = [index for site in self.sites for index in site.indexes]
        names = [site.name for site in self.sites]
        keys = [site.public_key for site in self.sites if site.public_key]
        has_slots = all(site.indexes and max(site.indexes) < self.workers for site in self.sites)
        return has_slots and all(len(set(values)) == len(values) for values in (slots, names, keys))

    def members(self, setting: str | None) -> SumMembers:
        """Return what a site with this ``members`` setting requires of each sum."""
        return decide_members(
            setting,
            {index: site.name for site in self.sites for index in site.indexes},
            self.workers,
            self.per_round,
        )

    @property
    def roster(self) -> dict[int, str]:
        """The key that may sign for each slot, as in a roster file."""
        keys = {index: site.public_key or NOBODY for site in self.sites for index in site.indexes}
        return {index: keys.get(index, ORGANIZER) for index in range(self.workers)}

    @property
    def organizations(self) -> int:
        """Number of sites, plus the organizer if it has workers."""
        return len(self.sites) + (ORGANIZER in self.roster.values())


class OfferedProject(_Message):
    """The archive of a job's code (`fedcore.shipping.archive`)."""

    sha256: str = Field(pattern="^[0-9a-f]{64}$")
    requirements: tuple[Annotated[str, Field(max_length=256, pattern=REQUIREMENT)], ...] = Field(
        (), max_length=256
    )
    """Packages that the code needs. A site never installs them."""


class _Request(_Message):
    """What a hub asks a site to agree to: a study, or a job."""

    uid: str = Field(min_length=1, max_length=64, pattern=r"^[A-Za-z0-9-]+$")
    """Unique ID, by which the site's report refers to it. A later job of that name has another."""
    name: str = Field(max_length=45, pattern=r"^[a-z][a-z0-9-]*$")
    namespace: str = Field("", max_length=63, pattern=r"^[a-z0-9-]*$")
    study: StudySpec = StudySpec()
    hub_version: str = Field("", max_length=64, pattern=r"^[A-Za-z0-9.+!-]*$")
    """Version of FedCore at the hub. It only serves to explain a refusal."""

    @model_validator(mode="after")
    def _is_bounded(self) -> Self:
        # A stored offer has to stay valid when the site sets `contested`, and after an upgrade.
        text = self.model_dump_json(exclude={"contested"}, exclude_defaults=True)
        if len(text.encode()) > MAX_OFFER_BYTES:
            raise OfferTooLargeError(f"an offer may have at most {MAX_OFFER_BYTES} bytes")
        return self

    @property
    def terms(self) -> dict[str, Any]:
        """The fields that an approval covers, as JSON values."""
        return self.model_dump(mode="json", by_alias=True, exclude=_NOT_TERMS)

    @cached_property
    def spec_sha256(self) -> str:
        """SHA-256 of `terms`. The site computes it, so the hub cannot misrepresent it."""
        # Without the defaults, an upgrade that adds a field leaves it unchanged.
        terms = self.model_dump(mode="json", exclude=_NOT_TERMS, exclude_defaults=True)
        return hashlib.sha256(json.dumps(terms, sort_keys=True).encode()).hexdigest()

    def __hash__(self) -> int:
        return hash(self.spec_sha256)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy without the cached digest, which the update may make wrong."""
        copy = super().model_copy(update=update, deep=deep)
        vars(copy).pop("spec_sha256", None)
        return copy


def _fingerprint_study(study: StudySpec, partner_keys: Mapping[str, str]) -> str:
    terms = study.model_dump(mode="json", include={"terms", "codebook"}, exclude_defaults=True)
    return show_fingerprint(json.dumps([partner_keys, terms], sort_keys=True))


class StudyRequest(_Request):
    """A request to approve a study, and to check the site's table against its codebook.

    It starts no worker, and does not count as a job.
    """

    partner_keys: dict[_SiteName, str] = {}
    """For a site that trains with secure aggregation, the key of each site that does; empty for
    one whose key the organizer does not have yet."""

    @model_validator(mode="after")
    def _is_named_after_its_study(self) -> Self:
        if self.study.terms is None or self.study.terms.name != self.name:
            raise ValueError("a study's request needs its terms and its name")
        return self

    @classmethod
    def of(cls, study: StudySpec, site: str, keys: Mapping[str, str], **more: Any) -> Self:
        """Return the request for one site of a study with terms, given all sites' public keys.

        ``more`` holds the fields that are not in the study.
        """
        terms = study.terms
        assert terms is not None
        partner_keys = {}
        if terms.secure_aggregation and site in terms.sites:
            partner_keys = {name: keys.get(name, "") for name in terms.sites}
        return cls(name=terms.name, study=study, partner_keys=partner_keys, **more)

    @property
    def study_terms(self) -> StudyTerms:
        """The terms of the study."""
        assert self.study.terms is not None
        return self.study.terms

    @property
    def fingerprint(self) -> str:
        """The `Offer.fingerprint` of a job that uses all of the study's sites."""
        return _fingerprint_study(self.study, self.partner_keys)


class UnreadableOffer(NamedTuple):
    """An offer that this version of FedCore cannot read, and therefore refuses."""

    uid: str
    name: str
    problem: str
    """Names the field, and the version that is needed. The organizer is told this."""


class Offer(_Request):
    """A job that includes the site."""

    path: str = Field("", max_length=200, pattern=r"^(/[A-Za-z0-9-]+)*$")
    """Path of the job's coordinator, relative to the hub's URL."""
    coordinator_key: str
    """Public key of the coordinator."""
    indexes: tuple[_Slot, ...] = Field(fail_fast=True)
    """The site's worker slots in the job."""
    sites: _SiteNames = ()
    """The sites that train, according to the hub. With secure aggregation, ``cohort`` is binding
    instead."""
    validation_sites: _SiteNames = ()
    metrics: tuple[Annotated[str, Field(max_length=128)], ...] = Field((), max_length=256)
    """Metrics that the organizer asks for, by the names that the task reports."""
    main_metric: str | None = Field(None, max_length=128)
    """The one among them that selects the best model or stops the training, if this site has to
    report it."""
    project: OfferedProject | None = None
    """None if the code is part of FedCore."""
    entrypoint: str = Field(max_length=256, pattern=r"^\w[-\w./:]*$")
    parameters: dict[Annotated[str, Field(min_length=1, max_length=64)], str] = Field(
        {}, max_length=67
    )
    """Those of the task, and up to three that `Spec.task_parameters` adds."""
    dataset: str | None = Field(None, max_length=63, pattern=DATASET_NAME)
    disclosure: Literal["aggregate", "detailed"] | None = None
    """The level that the author declares."""
    settings: dict[str, str] = {}
    """All other terms that the site's workers will be given; see `list_settings`."""
    initial_weights: str | None = Field(None, max_length=64)
    """SHA-256 of the start file. Empty if the job has a start file but does not pin it."""
    replicas: int = Field(1, ge=0, le=MAX_WORKERS)
    """Number of workers that train. A task may select its share of the data by it."""
    per_round: int | None = None
    """``quorum.workersPerRound``."""
    rounds: int = Field(ge=0, lt=2**31)
    epochs: float = Field(gt=0)
    """Maximum number of epochs per round."""
    steps: int | None = Field(None, ge=1, le=MAX_STEPS)
    """If set, the number of steps per round, in place of ``epochs``."""
    algorithm: str = Field(max_length=64)
    """How the updates are combined (``spec.aggregation.algorithm`` with any server optimizer, or
    ``strategy``)."""
    algorithm_parameters: dict[
        Annotated[str, Field(max_length=64)], Annotated[str, Field(max_length=256)]
    ] = Field({}, max_length=16)
    """``spec.aggregation.parameters``."""
    server_optimizer: str | None = Field(None, max_length=64)
    """``spec.aggregation.serverOptimizer``."""
    has_stall_limit: bool = False
    """Whether a job with terms sets ``task.stallSeconds``."""
    custom_strategy: bool = False
    """Whether the job has a strategy other than that of a built-in analysis."""
    methods: tuple[Annotated[str, Field(max_length=64, pattern=r"^\w+$")], ...] = Field(
        (), fail_fast=True
    )
    """Methods of the task that the job's strategy may call. Empty if it has no strategy."""
    masked: bool = False
    """Whether the job uses secure aggregation, so that the coordinator learns only the sum of the
    updates."""
    cohort: CohortTerms | None = None
    """Set with secure aggregation."""
    privacy: PrivacyPlan | None = None
    """Set if workers train with differential privacy."""
    evaluate_only: bool = False
    """Whether the site's workers evaluate without training. Their metrics are then sent unmasked
    and without noise."""
    analysis_protocol: int | None = Field(None, ge=1, lt=2**31)
    """For a built-in analysis, its `fedcore.spec.analyses.BuiltInAnalysis.protocol` at the hub."""
    submitted: float = 0.0
    """Seconds since 1970. Sites that cannot run all jobs at once use it to agree on an order."""
    pending: _SiteNames = ()
    """Sites that have not reported that they are ready."""
    suspended: _SiteNames = ()
    """Sites that the organizer excludes."""
    phase: str = Field("", max_length=32)
    stopped: bool = False
    """Whether the phase is ``Failed`` because the organizer has stopped the job."""
    restarts: int = Field(0, ge=0, lt=2**31)
    """How often the run has been resumed or, on a cluster, continued after its end."""
    contested: int = 0
    """Number of times that another process with the site's key was rejected because the slot was
    already taken."""

    @field_validator("parameters")
    @classmethod
    def _has_short_parameters(cls, parameters: dict[str, str]) -> dict[str, str]:
        for name, value in parameters.items():
            if name not in {"codebook", "sites"} and len(value) > MAX_PARAMETER_CHARS:
                raise ValueError(f"a parameter may have at most {MAX_PARAMETER_CHARS} characters")
        return parameters

    @field_validator("settings")
    @classmethod
    def _has_known_settings(cls, settings: dict[str, str]) -> dict[str, str]:
        """Refuse a term of a newer hub, which the site's workers would ignore."""
        for name, text in settings.items():
            member, _, _ = name.partition(".")
            if member not in Welcome.model_fields:
                raise ValidationError.from_exception_data(
                    "Offer", [{"type": "extra_forbidden", "loc": (name,), "input": text}]
                )
        WorkTerms.model_validate(_parse_settings(settings))  # raises if a value is invalid
        return settings

    @model_validator(mode="after")
    def _has_distinct_slots(self) -> Self:
        if len(set(self.indexes)) < len(self.indexes):
            raise ValueError("a slot is listed twice")
        return self

    @property
    def work_terms(self) -> WorkTerms:
        """The settings of local training. The site itself derives a script's planned epochs."""
        return WorkTerms.model_validate(_parse_settings(self.settings))

    def make_trial_welcome(self) -> Welcome:
        """Return what the coordinator would tell the site's first worker, apart from the masks."""
        index = min(self.indexes, default=0)
        members: dict[str, Any] = {"seed": 0} | _parse_settings(self.settings)
        members |= {"session": "", "run_id": "trial", "heartbeat_seconds": 5}
        members |= {"index": index, "replicas": self.replicas}
        members |= {"parameters": self.parameters, "privacy": self.privacy}
        if self.evaluate_only:
            members["evaluator"] = max(index - self.replicas, 0)
        return Welcome.model_validate(members)

    @property
    def chosen_parameters(self) -> dict[str, str]:
        """The parameters that people read and review. The codebook is shown with the study."""
        return {name: value for name, value in self.parameters.items() if name != "codebook"}

    @property
    def partners(self) -> tuple[str, ...]:
        """Names of all sites that train, including the one that gets the offer."""
        return self.sites if self.cohort is None else tuple(self.partner_keys)

    @property
    def partner_keys(self) -> dict[str, str]:
        """With secure aggregation, the key of each site that trains; empty if it has none."""
        partners = () if self.cohort is None else self.cohort.sites
        return {partner.name: partner.public_key or "" for partner in partners}

    @property
    def fingerprint(self) -> str:
        """A short checksum that the sites compare, for example by phone, to verify that all were
        given the same keys and the same terms for their study.
        """
        if self.study.terms is not None:
            return _fingerprint_study(self.study, self.partner_keys)
        roster = self.cohort and self.cohort.roster
        return show_fingerprint(json.dumps([self.partner_keys, roster], sort_keys=True))

    @property
    def code_sha256(self) -> str:
        """The digest of the job's archive; empty if it has none."""
        return "" if self.project is None else self.project.sha256

    @property
    def has_baselines(self) -> bool:
        """Whether the site would compare the global model with one that it trains alone."""
        return "baselines" in self.settings

    def lists(self, site: str, public_key: str) -> bool:
        """Return whether the list of partners gives this site its own key and exactly the offered
        slots.

        True if there is no list.

        Comparing fingerprints is not enough: all sites could have been given the same false key for
        one of them.
        """
        if self.cohort is None:
            return True
        slots = [set(partner.indexes) for partner in self.cohort.sites if partner.name == site]
        if not self.indexes:
            return not slots
        is_listed = slots == [set(self.indexes)] and self.partner_keys[site] == public_key
        return is_listed and self.cohort.is_consistent

    @classmethod
    def of(cls, spec: Spec, site: Site | None, **more: Any) -> Self:
        """Return the offer of a job to a site.

        ``more`` holds the fields that are not in the job's spec.
        """
        workers = spec.workers
        slots = sorted(site.slots) if site else []
        evaluators = range(workers.trainers, workers.replicas)
        trains = min(slots, default=0) not in evaluators
        first_slots = {member.name: min(member.slots) for member in workers.sites}

        # The main metric comes from the validation sites if it has their prefix, and otherwise from
        # the sites that train.
        main_metric = spec.evaluation.metric
        is_validation_metric = False
        if main_metric and evaluators:
            is_validation_metric = main_metric.startswith("test_")
            main_metric = main_metric.removeprefix("test_")
        reports_main_metric = not trains if is_validation_metric else trains
        study = spec.study or StudySpec()
        metrics = [main_metric, *study.metrics]
        if spec.privacy is not None:
            metrics += [metric.name for metric in spec.privacy.metrics]

        return cls(
            study=study,
            sites=tuple(name for name, slot in first_slots.items() if slot < workers.trainers),
            validation_sites=tuple(
                name for name, slot in first_slots.items() if slot in evaluators
            ),
            suspended=tuple(member.name for member in workers.sites if member.suspended),
            metrics=tuple(dict.fromkeys(filter(None, metrics))),
            main_metric=main_metric if reports_main_metric else None,
            indexes=tuple(index for index in slots if index < workers.replicas),
            entrypoint=spec.task.worker_entrypoint,
            analysis_protocol=find_protocol(spec.task.worker_entrypoint),
            parameters=spec.task_parameters,
            dataset=spec.task.dataset,
            disclosure=spec.task.disclosure,
            settings=list_settings(make_welcome(spec, "", evaluator=None if trains else 0)),
            initial_weights=spec.task.initial_weights and (spec.task.initial_weights_sha256 or ""),
            replicas=spec.clients,
            per_round=spec.quorum.workers_per_round,
            rounds=spec.rounds,
            epochs=spec.workload.epochs,
            steps=spec.workload.steps if trains else None,
            algorithm=spec.algorithm_name,
            algorithm_parameters=spec.aggregation.parameters,
            server_optimizer=spec.aggregation.server_optimizer,
            has_stall_limit=study.terms is not None and spec.task.stall_seconds is not None,
            custom_strategy=has_custom_strategy(spec),
            methods=spec.strategy.methods if trains and spec.strategy is not None else (),
            masked=trains and spec.masking is not None,
            cohort=CohortTerms.of(spec) if trains else None,
            privacy=spec.privacy_plan if trains else None,
            evaluate_only=not trains,
            **more,
        )


class SiteReport(_Message):
    """The report that a site sends with every request for jobs.

    It covers a `StudyRequest` as it does a job. Only a steward's note can contain free text.
    """

    model_config = ConfigDict(extra="ignore")  # the site may be newer than the hub

    version: str = Field("", max_length=64)
    """Version of FedCore at the site."""
    states: dict[_Uid, SiteState] = Field({}, max_length=MAX_JOBS)
    """The state of each offered job that the site has seen, by the job's UID."""
    notes: dict[_Uid, Annotated[str, Field(max_length=MAX_NOTE_CHARS)]] = Field(
        {}, max_length=MAX_JOBS
    )
    """Which of the requested metrics will not leave the site, and what its steward has chosen to
    tell the organizer."""
    refused: dict[_Uid, Annotated[str, Field(max_length=MAX_REASON_CHARS)]] = Field(
        {}, max_length=MAX_JOBS
    )
    """Why the site does not take part in a job for the moment."""
    final: dict[_Uid, bool] = Field({}, max_length=MAX_JOBS)
    """True if a job is refused by its study's terms or frozen data, so that waiting is futile."""
    restarts: dict[_Uid, int] = Field({}, max_length=MAX_JOBS)
    """The `Offer.restarts` that the state of a job refers to, if it is ``refused``."""
    jobs_left: dict[_Uid, Annotated[int, Field(ge=0, lt=2**31)]] = Field({}, max_length=MAX_JOBS)
    """How many further jobs its study allows at the site, if that study is approved."""
    data: dict[_Uid, Annotated[str, Field(max_length=64)]] = Field({}, max_length=MAX_JOBS)
    """The version of the frozen data that each approved job reads."""
    studies: dict[_StudyKey, Annotated[str, Field(max_length=64)]] = Field({}, max_length=MAX_JOBS)
    """By `qualify_study`, the version that a study's next job would read; empty if no job has read
    that yet."""
