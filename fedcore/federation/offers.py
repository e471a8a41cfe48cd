"""Messages between a hub and a site: the jobs offered to the site, and the site's report.

A **hub** is an organizer's single endpoint: ``fedcore hub serve``, a cluster's gateway, or a
standalone coordinator with its one job. At ``/site/RPC2`` under this endpoint, the site calls
``fedcore.challenge``, authenticates with the response (`fedcore.protocol.auth.keys.prove` with
index and attempt 0), and calls ``fedcore.jobs``. The hub signs its response, so that proxies cannot
tamper with it.

A job's files are at ``/site/RPC2`` under `Offer.path`, where the site authenticates in the same way
against `Offer.coordinator_key`. ``fedcore.project`` returns the archive of its code, and
``fedcore.results`` returns the signed results once the job has ended. ``fedcore.model`` is for a
site that has missed the final model (`fedcore.federation.final_model`).
"""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, TypeAlias

from pydantic import BaseModel, ConfigDict, Field, computed_field
from pydantic.alias_generators import to_camel

from fedcore.engine.welcome import make_welcome
from fedcore.protocol.auth.keys import show_fingerprint
from fedcore.protocol.cohort import NOBODY, ORGANIZER
from fedcore.protocol.groups import SumMembers, decide_members
from fedcore.protocol.messages import MAX_WORKERS, PrivacyPlan
from fedcore.spec import Study

if TYPE_CHECKING:
    from fedcore.protocol.messages import Welcome
    from fedcore.spec import Site, Spec

MAX_REASON_CHARS = 200
MAX_JOBS = 1000
"""Maximum number of jobs in a site's report."""
MAX_NOTE_CHARS = 2000
MAX_RESULTS_BYTES = 8 * 2**20
"""Maximum size of the archive with a job's results."""
QUEUED = "Queued"
"""`Offer.phase` of a job that has no coordinator for the moment. Sites decide on it, but start no
worker."""
DELIVERING = "Delivering"
"""`Offer.phase` of a job that has succeeded, for a site that still lacks its final model."""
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
    "spec_sha256",
    "analysis_version",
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


def list_settings(welcome: Welcome) -> dict[str, str]:
    """Return the remaining terms of a welcome as JSON, by names such as ``clip_norm`` and
    ``encoding.width``.
    """
    flat: dict[str, Any] = {}
    for name, value in welcome.terms.items():
        if name not in _NOT_SETTINGS:
            flat |= (
                {f"{name}.{part}": one for part, one in value.items()}
                if isinstance(value, dict)
                else {name: value}
            )
    return {
        name: json.dumps(value, sort_keys=True)
        for name, value in flat.items()
        if value is not None and name not in _NOT_SETTINGS
    }


_SiteName = Annotated[str, Field(max_length=45)]
_Uid = Annotated[str, Field(max_length=64)]


class _Message(BaseModel):
    """Base of the messages.

    Unknown members are ignored, so that either side may be newer than the other.
    """

    model_config = ConfigDict(
        frozen=True,
        extra="ignore",
        alias_generator=to_camel,
        populate_by_name=True,
        allow_inf_nan=False,
    )


class Partner(_Message):
    """A site of a job with secure aggregation."""

    name: str = Field(max_length=45)
    indexes: tuple[Annotated[int, Field(ge=0)], ...]
    public_key: str | None = None
    """None if the organizer does not have it yet."""


class CohortTerms(_Message):
    """The partners with whom a site's updates are summed. A site's approval covers every field."""

    workers: int = Field(ge=1, le=MAX_WORKERS)
    """Number of slots in the job. Those that belong to no site are the organizer's."""
    sites: tuple[Partner, ...]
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
        slots = [
            (site, sorted(index for index in site.slots if index < spec.workers.trainers))
            for site in spec.workers.sites
        ]
        sites = tuple(
            Partner(name=site.name, indexes=tuple(own), public_key=site.public_key)
            for site, own in slots
            if own
        )
        return cls(
            workers=spec.workers.trainers,
            sites=sites,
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
        names, keys = (
            [site.name for site in self.sites],
            [site.public_key for site in self.sites if site.public_key],
        )
        has_slots = all(site.indexes and max(site.indexes) < self.workers for site in self.sites)
        return has_slots and (len(set(slots)), len(set(names)), len(set(keys))) == (
            len(slots),
            len(names),
            len(keys),
        )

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
    def fingerprint(self) -> str:
        """A short checksum that the sites compare, for example by phone, to verify that all were
        given the same keys.
        """
        return show_fingerprint(
            json.dumps(
                [
                    self.workers,
                    sorted((one.name, one.indexes, one.public_key or "") for one in self.sites),
                ]
            )
        )

    @property
    def organizations(self) -> int:
        """Number of sites, plus the organizer if it has workers."""
        return len(self.sites) + (ORGANIZER in self.roster.values())


class OfferedProject(_Message):
    """The archive of a job's code (`fedcore.shipping.archive`)."""

    sha256: str = Field(pattern="^[0-9a-f]{64}$")
    requirements: tuple[Annotated[str, Field(max_length=256)], ...] = Field((), max_length=256)
    """Packages that the code needs. A site never installs them."""


class Offer(_Message):
    """A job that includes the site."""

    uid: str = Field(min_length=1, max_length=64, pattern=r"^[A-Za-z0-9-]+$")
    """Unique ID of the job. A later job with the same name has a different ID."""
    name: str = Field(max_length=45, pattern=r"^[a-z][a-z0-9-]*$")
    namespace: str = Field("", max_length=63, pattern=r"^[a-z0-9-]*$")
    path: str = Field("", max_length=200, pattern=r"^(/[A-Za-z0-9-]+)*$")
    """Path of the job's coordinator, relative to the hub's URL. Empty if the hub is the
    coordinator."""
    coordinator_key: str
    """Public key of the coordinator."""
    indexes: tuple[Annotated[int, Field(ge=0)], ...]
    """The site's worker slots in the job."""
    title: str = Field("", max_length=200)
    purpose: str = Field("", max_length=2000)
    contact: str = Field("", max_length=300)
    ethics_reference: str = Field("", max_length=200)
    sites: tuple[_SiteName, ...] = Field((), max_length=MAX_WORKERS)
    """The sites that train, according to the hub. With secure aggregation, ``cohort`` is binding
    instead."""
    validation_sites: tuple[_SiteName, ...] = Field((), max_length=MAX_WORKERS)
    metrics: tuple[Annotated[str, Field(max_length=128)], ...] = Field((), max_length=256)
    """Metrics that the organizer asks for, by the names that the task reports."""
    main_metric: str | None = Field(None, max_length=128)
    """The one among them that selects the best model or stops the training, if this site has to
    report it."""
    project: OfferedProject | None = None
    """None if the code is built in, or has to be installed at the site."""
    entrypoint: str = Field(max_length=256)
    parameters: dict[str, str] = {}
    dataset: str | None = Field(None, max_length=63)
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
    algorithm: str = Field(max_length=64)
    """How the updates are combined (``spec.aggregation.algorithm`` with any server optimizer, or
    ``strategy``)."""
    methods: tuple[Annotated[str, Field(max_length=64, pattern=r"^\w+$")], ...] = ()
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
    analysis_version: str = Field("", max_length=64)
    """The hub's `fedcore.federation.analysis_version`."""
    submitted: float = 0.0
    """Seconds since 1970. Sites that cannot run all jobs at once use it to agree on an order."""
    pending: tuple[_SiteName, ...] = Field((), max_length=MAX_WORKERS)
    """Sites that have not reported that they are ready."""
    suspended: tuple[_SiteName, ...] = Field((), max_length=MAX_WORKERS)
    """Sites that the organizer excludes."""
    phase: str = ""
    stopped: bool = False
    """Whether the phase is ``Failed`` because the organizer has stopped the job."""
    restarts: int = 0
    """How often the run has been resumed or, on a cluster, continued after its end."""
    contested: int = 0
    """Number of times that another process with the site's key was rejected because the slot was
    already taken."""

    @computed_field  # type: ignore[prop-decorator]  # mypy does not know this order, which pydantic needs
    @property
    def spec_sha256(self) -> str:
        """SHA-256 of the terms that a site agrees to.

        The site computes it locally, so the hub cannot misrepresent it.
        """
        return hashlib.sha256(json.dumps(self.terms, sort_keys=True).encode()).hexdigest()

    @property
    def terms(self) -> dict[str, Any]:
        """The fields that an approval covers, as JSON values."""
        return self.model_dump(mode="json", by_alias=True, exclude=_NOT_TERMS)

    @property
    def partners(self) -> tuple[str, ...]:
        """Names of all sites that train, including the one that gets the offer."""
        return self.sites if self.cohort is None else tuple(one.name for one in self.cohort.sites)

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
        own = [
            (one.public_key, set(one.indexes))
            for one in self.cohort.sites
            if one.name == site and one.indexes
        ]
        others = {index for one in self.cohort.sites if one.name != site for index in one.indexes}
        return own == (
            [(public_key, set(self.indexes))] if self.indexes else []
        ) and others.isdisjoint(self.indexes)

    @classmethod
    def of(cls, spec: Spec, site: Site | None, **more: Any) -> Self:
        """Return the offer of a job to a site.

        ``more`` holds the fields that are not in the job's spec.
        """
        evaluators = range(spec.workers.trainers, spec.workers.replicas)
        trains, study, main = (
            (0 if site is None else min(site.slots)) not in evaluators,
            spec.study or Study(),
            spec.evaluation.metric,
        )
        own_name = main.removeprefix("test_") if main and evaluators else main
        noisy = [one.name for one in spec.privacy_plan.metrics] if spec.privacy_plan else []
        return cls(
            **study.model_dump(exclude={"metrics"}),
            sites=tuple(
                one.name for one in spec.workers.sites if min(one.slots) < evaluators.start
            ),
            validation_sites=tuple(
                one.name for one in spec.workers.sites if min(one.slots) in evaluators
            ),
            suspended=tuple(one.name for one in spec.workers.sites if one.suspended),
            metrics=tuple(dict.fromkeys(filter(None, [own_name, *study.metrics, *noisy]))),
            main_metric=own_name if trains == (own_name == main) else None,
            indexes=tuple(
                sorted(
                    index for index in (site.slots if site else ()) if index < spec.workers.replicas
                )
            ),
            entrypoint=spec.task.worker_entrypoint,
            parameters=spec.task.worker_parameters,
            dataset=spec.task.dataset,
            disclosure=spec.task.disclosure,
            settings=list_settings(make_welcome(spec, "", evaluator=None if trains else 0)),
            initial_weights=spec.task.initial_weights and (spec.task.initial_weights_sha256 or ""),
            replicas=spec.clients,
            per_round=spec.quorum.workers_per_round,
            rounds=spec.rounds,
            epochs=spec.workload.longest,
            algorithm=spec.algorithm_name,
            methods=spec.strategy.methods if trains and spec.strategy is not None else (),
            masked=trains and spec.masking is not None,
            cohort=CohortTerms.of(spec) if trains else None,
            privacy=spec.privacy_plan if trains else None,
            evaluate_only=not trains,
            **more,
        )


class SiteReport(_Message):
    """The report that a site sends with every request for jobs.

    Only a steward's note can contain free text.
    """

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
    data: dict[_Uid, Annotated[str, Field(max_length=64)]] = Field({}, max_length=MAX_JOBS)
    """The version of the data that each job reads."""
