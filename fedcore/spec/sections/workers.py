"""``spec.workers``: their number, their data and their sites."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

import posixpath
from itertools import combinations
from typing import TYPE_CHECKING, Annotated, Any, Self

from pydantic import AfterValidator, ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.protocol.site_labels import site_label
from fedcore.spec.field_types import Image, JobName, ObjectName, PublicKey
from fedcore.spec.indexes import parse_indexes
from fedcore.spec.literals import Word
from fedcore.spec.rules import broken_rule, broken_rules, rule, rules
from fedcore.spec.variable_references import expand_variables

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence


_VOLUME_KINDS = ("csi", "nfs", "ephemeral", "image", "configMap", "secret")
_OPEN_OBJECT = {
    "type": "object",
    "additionalProperties": True,
    "description": "Volume source, as in a Kubernetes pod.",
}


def _check_indexes(value: str) -> str:
    parse_indexes(value)
    return value


def _check_variable(name: str) -> str:
    if "=" in name:
        raise ValueError(f'"{name}" is not a name; put the part after "=" into the field value')
    return name


def _check_volume(value: dict[str, Any]) -> dict[str, Any]:
    if len(value) != 1 or next(iter(value)) not in _VOLUME_KINDS:
        kinds = ", ".join(map(str, value)) or "nothing"
        raise ValueError(f"has {kinds}; allowed: exactly one of {', '.join(_VOLUME_KINDS)}")
    return value


def _check_absolute(value: str) -> str:
    if not value.startswith("/"):
        raise ValueError(f'"{value}" is not an absolute path; allowed: a path that starts with "/"')
    return value


LabelKey = Annotated[str, Field(min_length=1, max_length=317)]
"""A domain of up to 253 characters, a slash, and a name of up to 63."""
Volume = Annotated[
    dict[str, Any],
    Field(
        json_schema_extra={
            "properties": dict.fromkeys(_VOLUME_KINDS, _OPEN_OBJECT),
            "minProperties": 1,
            "maxProperties": 1,
        }
    ),
    AfterValidator(_check_volume),
]


class EnvironmentVariable(Model):
    """An environment variable, as in a Kubernetes container."""

    model_config = ConfigDict(
        json_schema_extra=rules(rule("!self.name.contains('=')", "a name cannot contain ="))
    )

    name: Annotated[str, Field(min_length=1, max_length=253), AfterValidator(_check_variable)]
    """Name of the variable."""
    value: Word | None = None
    """Its value. ``$(NAME)`` is replaced by the value of an earlier variable in the list."""
    value_from: dict[str, Any] | None = None
    """Source of the value on Kubernetes, such as a ``secretKeyRef``. Elsewhere, the worker inherits
    the variable from your shell."""

    @model_validator(mode="after")
    def _check_source(self) -> Self:
        if self.value is not None and self.value_from is not None:
            raise ValueError("set value or valueFrom, not both")
        return self


class DataEntry(Model):
    """Volume, node and resources for a set of workers. Every entry that contains a worker's index
    applies to it.
    """

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule("!(has(self.claimName) && has(self.volume))", "set claimName or volume, not both"),
            rule(
                "(has(self.claimName) || has(self.volume)) == has(self.mountPath)",
                "set mountPath if, and only if, you set claimName or volume",
            ),
            rule("!has(self.subPath) || has(self.mountPath)", "subPath needs a volume to mount"),
        )
    )

    indexes: Annotated[str, Field(min_length=1, max_length=256), AfterValidator(_check_indexes)]
    """Indexes of the workers, for example ``0-3,7``. An index above ``replicas`` has no effect
    until the job is scaled up."""
    claim_name: ObjectName | None = None
    """PersistentVolumeClaim to mount. ``{index}`` is replaced by the worker's index, to give each
    worker its own claim."""
    volume: Volume | None = None
    """Volume source to mount: one of csi, nfs, ephemeral, image, configMap and secret. hostPath is
    not allowed. By default, the chart's admission policy refuses nfs; use a claim for it."""
    mount_path: (
        Annotated[
            str,
            Field(max_length=512, json_schema_extra={"pattern": "^/"}),
            AfterValidator(_check_absolute),
        ]
        | None
    ) = None
    """Absolute path at which the volume is mounted in the worker."""
    sub_path: Annotated[str, Field(min_length=1, max_length=512)] | None = None
    """Folder or file of the volume to mount instead of its root. ``{index}`` is replaced by the
    worker's index, so that workers can share a volume and see only their own part of it."""
    read_only: bool = True
    """Mount the volume read-only."""
    node_selector: dict[LabelKey, Annotated[str, Field(max_length=63)]] = Field({}, max_length=32)
    """Labels of the node to run on. Not needed for local volumes, which select their node
    themselves."""
    resources: dict[str, Any] | None = None
    """Resource requests and limits of the worker's container. They take precedence over
    ``workers.resources``."""

    @model_validator(mode="after")
    def _check_mount(self) -> Self:
        if self.claim_name is not None and self.volume is not None:
            raise ValueError("set claimName or volume, not both")
        has_source = self.claim_name is not None or self.volume is not None
        has_mount_path = self.mount_path is not None
        if has_source != has_mount_path:
            raise ValueError("set mountPath if, and only if, you set claimName or volume")
        if self.sub_path is not None and not has_mount_path:
            raise ValueError("subPath needs a volume to mount")
        return self


class Site(Model):
    """An organization that participates with its own workers and authenticates with its key."""

    name: JobName
    """Name of the site: at most 45 lowercase letters, digits and "-"."""
    indexes: Annotated[str, Field(min_length=1, max_length=256), AfterValidator(_check_indexes)]
    """Indexes of the site's workers, for example ``0-3,7``. These slots are reserved for the
    site."""
    public_key: PublicKey | None = None
    """Public key of the site, from its reply to the invitation. On a cluster, it comes from the
    FederatedSite with this name."""
    suspended: bool = False
    """Exclude the site. If the job is running, the site's workers are removed immediately."""
    max_samples: int | None = Field(None, ge=1, lt=2**29)
    """Maximum number of samples for each of the site's workers. If unset, ``workers.maxSamples``
    applies."""

    @property
    def slots(self) -> frozenset[int]:
        """The indexes as numbers."""
        return parse_indexes(self.indexes)


_DECLINED_VOLUME = "with stateVolume: false, set neither stateClaimName nor stateClaimTemplate"


class Workers(Model):
    """Number and pods of the workers."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!(has(self.stateClaimName) && has(self.stateClaimTemplate))",
                "set stateClaimName or stateClaimTemplate, not both",
            ),
            rule(
                "!has(self.stateVolume) || self.stateVolume"
                " || !(has(self.stateClaimName) || has(self.stateClaimTemplate))",
                _DECLINED_VOLUME,
            ),
            rule(
                "self.evaluators <= self.replicas",
                "evaluators must not be greater than replicas, which includes them",
            ),
        )
    )

    replicas: int = Field(ge=1, le=1000)
    """Number of workers. Can be changed while the job runs. With ``fedcore run --simulate`` up to
    100000."""
    evaluators: int = Field(0, ge=0, le=100)
    """Number of workers that evaluate without training, for a central test set or an external
    validation site. They have the highest indexes and are included in ``replicas``, but not in the
    quorum. Their metrics get the prefix ``test_``. If all workers are evaluators, the job only
    evaluates ``task.initialWeights``.
    """
    image: Image | None = None
    """Container image of the workers. It needs Python and NumPy, and FedCore is added to it. If
    unset, the image in the job's profile is used."""
    resources: dict[str, Any] | None = None
    """Resource requests and limits of each worker's container, such as ``{limits:
    {nvidia.com/gpu: 1}}`` (Kubernetes only). For each resource, they take precedence over the
    profile and ``template``, and an entry of ``data`` takes precedence over them."""
    env: tuple[EnvironmentVariable, ...] | None = Field(None, max_length=64, strict=False)
    """Environment variables of the workers, on a cluster and on your own machines, but never at a
    site. They take precedence over the profile, ``template`` and your shell."""
    template: dict[str, Any] | None = None
    """Pod template of the workers, for anything else. It is merged over secure defaults. The
    worker's container is called ``worker``."""
    data: tuple[DataEntry, ...] = Field((), max_length=64, strict=False)
    """Per-worker volumes and node placement (Kubernetes only)."""
    state_volume: bool | None = None
    """Whether each worker gets a volume for the state that it needs when its pod is replaced
    (Kubernetes only). If unset, the job's profile decides: by default, each training worker gets
    one, except in a simulation and with ``coordinator.checkpoint.ephemeral``."""
    state_claim_template: dict[str, Any] | None = None
    """PersistentVolumeClaim to create for each worker's state, for example with another size
    (Kubernetes only). The job's profile has defaults for it.

    It is kept when the job is scaled down, and is deleted with the job.
    """
    state_claim_name: ObjectName | None = None
    """Existing PersistentVolumeClaim for the state. ``{index}`` is replaced by the worker's index.
    It is kept when the job is deleted."""
    sites: tuple[Site, ...] = Field((), max_length=64, strict=False)
    """Organizations that run their own workers. No pods are created for their slots.
    ``fedcore run`` starts all workers locally, to test the job.
    """
    max_samples: int | None = Field(None, ge=1, lt=2**29)
    """Maximum number of samples per worker. A worker that registers with more is refused. This
    limits each worker's weight in the mean, which a dishonest worker could otherwise dominate. If
    unset, a worker is refused if it claims more than 1,000 times the samples of all others
    together, unless the mean is not weighted by samples.
    """
    max_initial_bytes: int | None = Field(None, ge=1, le=2**40)
    """Maximum size of the initial weights that a worker uploads. They define the size of the model,
    and so the memory and disk space that the coordinator and all workers need. It does not apply to
    ``task.initialWeights``. If unset, they are limited only by the coordinator's free disk space.
    """
    max_restarts_per_worker: int = Field(3, ge=0, le=100)
    """Number of times a worker is restarted after failures. Disruptions, such as an eviction or a
    lost node, do not count."""

    @property
    def container_settings(self) -> dict[str, Any]:
        """``resources`` and ``env``, as fields of a Kubernetes container."""
        return self.model_dump(
            mode="json", by_alias=True, exclude_none=True, include={"resources", "env"}
        )

    def expand_env(self, inherited: Mapping[str, str]) -> dict[str, str]:
        """Return the values of ``env``, with ``inherited`` ones for ``valueFrom``.

        Raise ValueError if they would be too long.
        """
        entries = [
            (entry.name, (entry.value or "") if entry.value_from is None else None)
            for entry in self.env or ()
        ]
        return expand_variables(entries, inherited)

    @property
    def trainers(self) -> int:
        """Number of workers that train. They have the lowest indexes."""
        return self.replicas - self.evaluators

    @property
    def organisations(self) -> list[str]:
        """The organization of each worker that trains.

        With sites, the job's own workers form one organization. Without sites, each worker is one.
        """
        if not self.sites:
            return [f"worker-{index}" for index in range(self.trainers)]
        site_names: dict[int, str] = {}
        for site in self.sites:
            site_names |= dict.fromkeys(site.slots, site.name)
        return [site_names.get(index, "the organiser") for index in range(self.trainers)]

    @property
    def site_keys(self) -> dict[int, str]:
        """Public keys by index, for the slots of sites that may participate."""
        keys: dict[int, str] = {}
        for site in self.sites:
            if site.public_key and not site.suspended:
                keys |= dict.fromkeys(site.slots, site.public_key)
        return keys

    @property
    def site_slots(self) -> frozenset[int]:
        """Indexes of the workers that belong to sites."""
        slots: set[int] = set()
        for site in self.sites:
            slots.update(index for index in site.slots if index < self.replicas)
        return frozenset(slots)

    @property
    def own_slots(self) -> tuple[int, ...]:
        """Indexes of the other workers, which are the job's own."""
        return tuple(sorted(set(range(self.replicas)) - self.site_slots))

    def sample_limit(self, index: int | None) -> int | None:
        """Return the maximum number of samples for the worker in this slot, if there is one."""
        site = self._site_of(index)
        if site is not None and site.max_samples:
            return site.max_samples
        return self.max_samples

    @property
    def site_names(self) -> dict[str, str]:
        """The `display_name` of each worker that belongs to a site, by the worker's own name."""
        return {
            f"worker-{index}": self.display_name(index, None) for index in sorted(self.site_slots)
        }

    def display_name(self, index: int, worker: str | None) -> str:
        """Return the name of a slot in reports: that of its site, or else that of its worker."""
        site = self._site_of(index)
        if site is None:
            return worker or f"worker-{index}"
        return site_label(site.name, index, is_only_worker=len(site.slots) == 1)

    def _site_of(self, index: int | None) -> Site | None:
        return next((site for site in self.sites if index in site.slots), None)

    @model_validator(mode="after")
    def _check_evaluators(self) -> Self:
        """Check that the evaluators fit into the replicas, and that no site has both roles."""
        if self.evaluators > self.replicas:
            raise broken_rule(
                "evaluators",
                f"{self.evaluators} is above replicas ({self.replicas}), which includes them",
            )
        # A slot is a worker's index. The trainers have the lowest indexes, and the evaluators the
        # rest.
        evaluator_slots = range(self.trainers, self.replicas)
        for site in self.sites:
            trains = min(site.slots) < self.trainers
            evaluates = not site.slots.isdisjoint(evaluator_slots)
            if trains and evaluates:
                raise broken_rule(
                    "sites",
                    f'"{site.name}" has slots that train and slots that only evaluate; '
                    "give it only one kind",
                )
        return self

    @model_validator(mode="after")
    def _check_state_claim(self) -> Self:
        if self.state_claim_name is not None and self.state_claim_template is not None:
            raise broken_rule(
                "stateClaimName", "set stateClaimName or stateClaimTemplate, not both"
            )
        has_claim = self.state_claim_name is not None or self.state_claim_template is not None
        if has_claim and self.state_volume is False:
            raise broken_rule("stateVolume", _DECLINED_VOLUME)
        return self

    @model_validator(mode="after")
    def _check_expanded_variables(self) -> Self:
        # What a secret holds is not known yet, but it is not empty.
        placeholders = {entry.name: "?" for entry in self.env or ()}
        try:
            self.expand_env(placeholders)
        except ValueError as error:
            raise broken_rule("env", str(error)) from None
        return self

    @model_validator(mode="after")
    def _check_conflicts(self) -> Self:
        problems = [("data", message) for message in _data_conflicts(self.data)]
        problems += [("sites", message) for message in _site_conflicts(self.sites)]
        if problems:
            raise broken_rules(problems)
        return self


def _data_conflicts(entries: Sequence[DataEntry]) -> Iterator[str]:
    """Yield a message for each contradiction between two entries that apply to the same worker."""
    indexes = [parse_indexes(entry.indexes) for entry in entries]
    for (position, entry), (other_position, other) in combinations(enumerate(entries), 2):
        shared = indexes[position] & indexes[other_position]
        if not shared:
            continue
        both = f"data[{position}] and data[{other_position}] both match index {min(shared)}"

        # A path can hold only one volume.
        if (
            entry.mount_path
            and other.mount_path
            and posixpath.normpath(entry.mount_path) == posixpath.normpath(other.mount_path)
        ):
            yield f"{both} and mount two volumes at {entry.mount_path}"

        # No node has two values for one label.
        for label in sorted(entry.node_selector.keys() & other.node_selector.keys()):
            value = entry.node_selector[label]
            other_value = other.node_selector[label]
            if value != other_value:
                yield f"{both} and require {label} to be {value} and {other_value}"


def _site_conflicts(sites: Sequence[Site]) -> Iterator[str]:
    """Yield a message for each two sites that have the same name, or a slot in common."""
    for (position, site), (other_position, other) in combinations(enumerate(sites), 2):
        both = f"sites[{position}] and sites[{other_position}] both have"
        if site.name == other.name:
            yield f'{both} the name "{site.name}"'
        shared = site.slots & other.slots
        if shared:
            yield f"{both} index {min(shared)}"
