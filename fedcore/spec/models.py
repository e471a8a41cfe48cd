"""The FederatedJob as pydantic models, parsed by the command line, the coordinator and the
operator.

`FederatedJob` and its `Spec` are at the end, because Python needs their parts first. The docstring
of a field is its documentation in ``kubectl explain`` and docs/reference/job.md.

A rule across fields is written twice in its model: as a validator, which names the field to change
(`broken`), and in CEL (`rule`), which makes the API server refuse the job at ``kubectl apply``.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections import Counter
from itertools import combinations
from operator import attrgetter
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_serializer, model_validator
from pydantic.alias_generators import to_camel
from pydantic_core import PydanticCustomError

from fedcore._util.files.strict_model import Model
from fedcore._util.text import count as pluralize
from fedcore.aggregation.algorithms import ALGORITHMS, SERVER_OPTIMIZERS
from fedcore.aggregation.codecs.registry import COMPRESSING
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.conflicts import find_conflict
from fedcore.protocol.disclosure import DATASET_NAME
from fedcore.protocol.groups import FEW_SITES, WorkerGroup, make_groups, split_groups
from fedcore.protocol.messages import (
    DEFAULT_DELTA,
    MAX_DELTA,
    MAX_EPSILON,
    MAX_METRICS,
    MIN_DELTA,
    FixedPointEncoding,
    PrivacyPlan,
    SecureAggregationTerms,
)
from fedcore.protocol.strategy import StepOrder
from fedcore.spec.analyses import BUILT_IN_ANALYSES, AnalysisName
from fedcore.spec.compatibility import SECURE_CEL, cel_rules, options_of, refused_requests
from fedcore.spec.indexes import parse_indexes
from fedcore.spec.main_metric import MODES, TEST_PREFIX
from fedcore.spec.quorum import required, sample_size

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from pydantic.config import JsonDict

    from fedcore.aggregation.interface import Algorithm
    from fedcore.protocol.messages import Compression


API_VERSION = "fedcore.dev/v1alpha1"
KIND = "FederatedJob"

_WEEK = 604_800
_YEAR = 31_536_000
_MAX_BASELINE_CLIENTS = 32
"""Each simulated client's own model is evaluated on the data of all others."""


def broken(*problems: tuple[str, str]) -> PydanticCustomError:
    """Return the error of a rule across fields. Each problem is the path of the field to change,
    relative to the model, and a message.
    """
    return PydanticCustomError(
        "broken_rule",
        "{text}",
        {"text": "; ".join(text for _, text in problems), "problems": problems},
    )


def rule(expression: str, message: str) -> dict[str, str]:
    """Return a CEL rule in the CRD's format."""
    return {"rule": expression, "message": message}


def _root_rule(path: str, expression: str, message: str) -> dict[str, str]:
    """Return a CEL rule for a whole object. The API server's error starts with ``path``; without
    one, it would start with "<nil>".
    """
    return {**rule(expression, message), "fieldPath": f".{path}"}


def rules(*all_rules: dict[str, str]) -> dict[str, Any]:
    """Return the ``json_schema_extra`` that adds CEL rules to a model or field."""
    return {"x-kubernetes-validations": [*all_rules]}


_DEPENDS: JsonDict = {"default": None}
"""For a field whose default depends on others: the API server must not fill it in."""


# Types of single fields

_VOLUME_KINDS = ("csi", "nfs", "ephemeral", "image", "configMap", "secret")
_OPEN_OBJECT = {
    "type": "object",
    "additionalProperties": True,
    "description": "Volume source, as in a Kubernetes pod.",
}
_IDENTIFIERS = r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*"
_SCRIPT_PATH = r"^([A-Za-z0-9_][-A-Za-z0-9_.]*/)*[A-Za-z0-9_][-A-Za-z0-9_.]*\.py$"
MAX_PARAMETER_CHARS = 4096
_ENTRYPOINT_OR_SCRIPT = "set exactly one of entrypoint, script and analysis"
_CHECKSUM_NEEDS_FILE = "initialWeightsSha256 needs initialWeights"
_SCRIPT_HAS_ARGS = "a script takes no parameters; use script.args"
_JOB_NAME = r"^[a-z]([-a-z0-9]*[a-z0-9])?$"
_PUBLIC_KEY = r"^ed25519:[A-Za-z0-9+/]{43}=$"
REQUIREMENT = r"""^[A-Za-z0-9][-A-Za-z0-9._,;<>=!~*+()'" \[\]]*$"""
"""A name with extras, versions and markers. It has no characters for a URL, a path or an option of
pip."""


def _indexes(value: str) -> str:
    parse_indexes(value)
    return value


def _one_volume(value: dict[str, Any]) -> dict[str, Any]:
    if len(value) != 1 or next(iter(value)) not in _VOLUME_KINDS:
        raise ValueError(
            f"has {', '.join(map(str, value)) or 'nothing'}; allowed: exactly one of "
            f"{', '.join(_VOLUME_KINDS)}"
        )
    return value


def _absolute(value: str) -> str:
    if not value.startswith("/"):
        raise ValueError(f'"{value}" is not an absolute path; allowed: a path that starts with "/"')
    return value


def _entrypoint(value: str) -> str:
    module, colon, attribute = value.partition(":")
    if not colon or not all(
        part.isidentifier() for part in [*module.split("."), *attribute.split(".")]
    ):
        raise ValueError(
            f'invalid entrypoint "{value}"; allowed: module:attribute, for example '
            "fedcore.tasks.mnist:task"
        )
    return value


def _script_path(value: str) -> str:
    if not re.fullmatch(_SCRIPT_PATH, value):
        raise ValueError(
            f'invalid path "{value}"; allowed: a Python file in the job\'s folder or below it, '
            "for example src/train.py"
        )
    return value


def _algorithm(value: str) -> str:
    if value not in ALGORITHMS:
        raise ValueError(f'unknown algorithm "{value}"; allowed: {", ".join(ALGORITHMS)}')
    return value


def _requirement(value: str) -> str:
    if not re.fullmatch(REQUIREMENT, value):
        raise ValueError(
            f'invalid requirement "{value}"; allowed: a name with versions, such as '
            "scikit-learn>=1.5"
        )
    return value


def _job_name(value: str) -> str:
    if not re.fullmatch(_JOB_NAME, value) or value.endswith("\n"):
        raise ValueError(
            f'invalid job name "{value}"; allowed: up to 45 lowercase letters, digits and "-", '
            'starting with a letter and not ending with "-"'
        )
    return value


def _public_key(value: str) -> str:
    if not re.fullmatch(_PUBLIC_KEY, value):
        raise ValueError(
            f'"{value}" is not a public key; allowed: what `fedcore site init` prints, such as '
            "ed25519:...="
        )
    return value


Name = Annotated[str, Field(min_length=1, max_length=64)]
Image = Annotated[str, Field(min_length=1, max_length=512)]
ObjectName = Annotated[str, Field(min_length=1, max_length=253)]
PublicKey = Annotated[
    str,
    Field(max_length=52, json_schema_extra={"pattern": _PUBLIC_KEY}),
    AfterValidator(_public_key),
]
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
    AfterValidator(_one_volume),
]


# Parts of the spec


class ScriptSpec(Model):
    """A training script that keeps its own loop, with ``fedcore.epochs``
    or ``fedcore.federate``.
    """

    path: Annotated[
        str,
        Field(max_length=256, json_schema_extra={"pattern": _SCRIPT_PATH}),
        AfterValidator(_script_path),
    ]
    """Python file, relative to the job file or to the Python path."""
    args: tuple[Annotated[str, Field(max_length=1024)], ...] = Field(
        (), max_length=64, strict=False
    )
    """Its arguments. ``{index}``, ``{replicas}``, ``{data}``, ``{epochs}`` and ``{seed}`` are
    replaced by the worker's index, the number of workers, the worker's data path, the number of
    epochs in the whole job, and ``spec.seed``."""
    processes: int = Field(1, ge=1, le=64)
    """Processes of each worker, such as one per GPU. Multiple processes are started with
    ``torchrun``."""

    @model_validator(mode="after")
    def _fits(self) -> Self:
        if len(shlex.join(self.args)) > MAX_PARAMETER_CHARS:
            raise broken(
                ("args", f"they are too long; allowed: {MAX_PARAMETER_CHARS} characters in total")
            )
        return self


class TaskSpec(Model):
    """The code that the workers run."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                (
                    "[has(self.entrypoint), has(self.script), "
                    "has(self.analysis)].exists_one(given, given)"
                ),
                _ENTRYPOINT_OR_SCRIPT,
            ),
            rule(
                "!has(self.script) || !has(self.parameters) || size(self.parameters) == 0",
                _SCRIPT_HAS_ARGS,
            ),
            rule(
                "!has(self.initialWeightsSha256) || has(self.initialWeights)", _CHECKSUM_NEEDS_FILE
            ),
        )
    )

    # The API server's patterns support only ASCII letters.
    entrypoint: (
        Annotated[
            str,
            Field(
                max_length=256, json_schema_extra={"pattern": f"^{_IDENTIFIERS}:{_IDENTIFIERS}$"}
            ),
            AfterValidator(_entrypoint),
        ]
        | None
    ) = None
    """Function that creates the task, as ``module:function``. The module must be importable in the
    worker's image."""
    script: ScriptSpec | None = None
    """Script to run instead of an entrypoint."""
    analysis: AnalysisName | None = None
    """Built-in analysis of tables to run instead. It brings its own strategy and number of
    rounds."""
    parameters: dict[Name, Annotated[str, Field(max_length=MAX_PARAMETER_CHARS)]] = Field(
        {}, max_length=64
    )
    """Strings that are passed to the task, for example its learning rate."""
    initial_weights: str | None = Field(None, min_length=1, max_length=512)
    """Safetensors file with the initial global model, on the coordinator's machine. Relative paths
    are resolved against the job file. If unset, a worker initializes the model.
    """
    initial_weights_sha256: str | None = Field(None, max_length=64, pattern="^[0-9a-f]{64}$")
    """SHA-256 that this file must have. Sites approve it with the job; ``fedcore submit`` fills it
    in."""
    dataset: str | None = Field(None, max_length=63, pattern=DATASET_NAME)
    """Name of the dataset in each site's policy. It can be left out if a site has only one, or its
    rule for the job names one."""
    disclosure: Literal["aggregate", "detailed"] | None = None
    """What the task's outputs can show, as its author declares it to the sites: only aggregates, or
    single records. If unset, noisy with ``privacy``, detailed if a strategy calls methods other
    than ``train``, and otherwise aggregate. Built-in analyses know their level.
    """
    stall_seconds: int | None = Field(None, ge=1, le=_YEAR)
    """Time after which a training call that has neither returned nor reported progress is killed
    and restarted. It doubles after each kill. If unset, ten times the worker's longest earlier call
    and at least 60 s, or a day for its first. It may be changed at any time.
    """

    @property
    def worker_entrypoint(self) -> str:
        """What workers run and sites approve: the entrypoint, or the path of the script."""
        if self.analysis is not None:
            return BUILT_IN_ANALYSES[self.analysis].task
        return self.entrypoint or "" if self.script is None else self.script.path

    @property
    def worker_parameters(self) -> dict[str, str]:
        """What workers get and sites approve: the parameters, or the arguments and processes of the
        script.
        """
        return (
            dict(self.parameters)
            if self.script is None
            else {"args": shlex.join(self.script.args), "processes": str(self.script.processes)}
        )

    @model_validator(mode="after")
    def _has_code(self) -> Self:
        if (
            given := sum(one is not None for one in (self.entrypoint, self.script, self.analysis))
        ) != 1:
            raise broken(
                (
                    "entrypoint",
                    _ENTRYPOINT_OR_SCRIPT if given else f"missing; {_ENTRYPOINT_OR_SCRIPT}",
                )
            )
        if self.script is not None and self.parameters:
            raise broken(("parameters", _SCRIPT_HAS_ARGS))
        if self.initial_weights_sha256 and not self.initial_weights:
            raise broken(("initialWeightsSha256", _CHECKSUM_NEEDS_FILE))
        return self


class StrategySpec(Model):
    """Your own server-side algorithm, which decides what the workers do in each round and what
    becomes of their replies.
    """

    entrypoint: Annotated[str, AfterValidator(_entrypoint)] = Field(
        "",
        max_length=256,
        json_schema_extra=_DEPENDS | {"pattern": f"^{_IDENTIFIERS}:{_IDENTIFIERS}$"},
    )
    """Subclass of ``fedcore.strategy.Strategy``, as ``module:class``. On a cluster, it must be in
    the project or the workers' image. If unset, the strategy of ``task.analysis``."""
    parameters: dict[Name, Annotated[str, Field(max_length=MAX_PARAMETER_CHARS)]] = Field(
        {}, max_length=64
    )
    """Strings that are passed to the strategy. Sites do not see them."""
    methods: tuple[Annotated[str, Field(max_length=64, pattern="^[A-Za-z][A-Za-z0-9_]*$")], ...] = (
        Field(("train",), min_length=1, max_length=16, strict=False)
    )
    """Methods of the task that the strategy may call. Sites approve this list. With only ``train``,
    the job can use compression, clipping, baselines and scripts."""
    timeout_seconds: int = Field(600, ge=1, le=_WEEK)
    """Time limit for the strategy's work in one round, after which the job fails with
    StrategyFailed."""


class Study(Model):
    """What the sites' data stewards are told about a job. Their approvals cover it."""

    title: str = Field("", max_length=200)
    """Title of the request. If empty, the job's name."""
    purpose: str = Field("", max_length=2000)
    """Why the data is needed, in plain language."""
    contact: str = Field("", max_length=300)
    """Who is asking, and how to reach them."""
    ethics_reference: str = Field("", max_length=200)
    """Reference number of the ethics approval."""
    metrics: tuple[Name, ...] = Field(("loss", "accuracy", "roc_auc"), max_length=64, strict=False)
    """Metrics that the sites are asked to share if the task reports them, in addition to
    ``evaluation.metric``."""


class ProjectSpec(Model):
    """A project's files and packages, for pods whose image lacks them (Kubernetes only).
    ``kubectl fedjob submit`` sets it.
    """

    KEY: ClassVar[str] = "archive"
    """Key of the part in each ConfigMap."""

    config_maps: tuple[ObjectName, ...] = Field(min_length=1, max_length=8, strict=False)
    """ConfigMaps with the parts of a gzipped tar file, in order, each under the key ``archive``."""
    sha256: str = Field(max_length=64, pattern="^[0-9a-f]{64}$")
    """SHA-256 of the whole file. A pod does not run files with a different digest."""
    requirements: tuple[
        Annotated[
            str,
            Field(max_length=256, json_schema_extra={"pattern": REQUIREMENT}),
            AfterValidator(_requirement),
        ],
        ...,
    ] = Field((), max_length=256, strict=False)
    """Packages that the project needs, such as ``scikit-learn>=1.5``. Those that the image lacks
    come from the administrator's index."""
    for_sites: bool | None = None
    """Offer the archive to the job's sites, because it contains the task's code. Otherwise they
    never get it."""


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
        )
    )

    indexes: Annotated[str, Field(min_length=1, max_length=256), AfterValidator(_indexes)]
    """Indexes of the workers, for example ``0-3,7``. An index above ``replicas`` has no effect
    until the job is scaled up."""
    claim_name: ObjectName | None = None
    """PersistentVolumeClaim to mount. ``{index}`` is replaced by the worker's index, to give each
    worker its own claim."""
    volume: Volume | None = None
    """Volume source to mount: one of csi, nfs, ephemeral, image, configMap and secret. hostPath is
    not allowed."""
    mount_path: (
        Annotated[
            str,
            Field(max_length=512, json_schema_extra={"pattern": "^/"}),
            AfterValidator(_absolute),
        ]
        | None
    ) = None
    """Absolute path at which the volume is mounted in the worker."""
    read_only: bool = True
    """Mount the volume read-only."""
    node_selector: dict[LabelKey, Annotated[str, Field(max_length=63)]] = Field({}, max_length=32)
    """Labels of the node to run on. Not needed for local volumes, which select their node
    themselves."""
    resources: dict[str, Any] | None = None
    """Resource requests and limits of the worker's container. If unset, those of
    ``workers.template`` apply."""

    @model_validator(mode="after")
    def _mounted(self) -> Self:
        if self.claim_name is not None and self.volume is not None:
            raise ValueError("set claimName or volume, not both")
        if (self.claim_name is not None or self.volume is not None) != (
            self.mount_path is not None
        ):
            raise ValueError("set mountPath if, and only if, you set claimName or volume")
        return self


def _conflicts(entries: Sequence[DataEntry]) -> list[str]:
    """Return where two entries give the same worker two volumes at one path, or two values for one
    node label.
    """
    problems: list[str] = []
    matched = [
        (position, entry, parse_indexes(entry.indexes)) for position, entry in enumerate(entries)
    ]
    for (position, entry, indexes), (other_position, other, other_indexes) in combinations(
        matched, 2
    ):
        shared = indexes & other_indexes
        if not shared:
            continue
        both = f"data[{position}] and data[{other_position}] both match index {min(shared)}"
        if (
            entry.mount_path
            and other.mount_path
            and posixpath.normpath(entry.mount_path) == posixpath.normpath(other.mount_path)
        ):
            problems.append(f"{both} and mount two volumes at {entry.mount_path}")
        problems += [
            f"{both} and require {label} to be {entry.node_selector[label]} and "
            f"{other.node_selector[label]}"
            for label in sorted(entry.node_selector.keys() & other.node_selector.keys())
            if entry.node_selector[label] != other.node_selector[label]
        ]
    return problems


class Site(Model):
    """An organization that participates with its own workers and authenticates with its key."""

    name: Annotated[
        str,
        Field(max_length=45, json_schema_extra={"pattern": _JOB_NAME}),
        AfterValidator(_job_name),
    ]
    """Name of the site: at most 45 lowercase letters, digits and "-"."""
    indexes: Annotated[str, Field(min_length=1, max_length=256), AfterValidator(_indexes)]
    """Indexes of the site's workers, for example ``0-3,7``. These slots are reserved for the
    site."""
    public_key: PublicKey | None = None
    """Public key of the site, as printed by ``fedcore site init``. On a cluster, it comes from the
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


def _shared(sites: Sequence[Site]) -> list[str]:
    """Return the names and slots that two sites have in common."""
    problems = []
    for (position, site), (other_position, other) in combinations(enumerate(sites), 2):
        both = f"sites[{position}] and sites[{other_position}] both have"
        if site.name == other.name:
            problems.append(f'{both} the name "{site.name}"')
        if shared := site.slots & other.slots:
            problems.append(f"{both} index {min(shared)}")
    return problems


class SiteCode(Model):
    """How the code that sites have installed is compared. A site whose code differs from that of
    most does not train.
    """

    may_differ: tuple[Annotated[str, Field(min_length=1, max_length=128)], ...] = Field(
        (), max_length=64, strict=False
    )
    """Files that may differ between sites, such as ``loader.py``. ``*`` matches any characters, so
    ``["*"]`` allows any code."""


class Workers(Model):
    """Number and pods of the workers."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!(has(self.stateClaimName) && has(self.stateClaimTemplate))",
                "set stateClaimName or stateClaimTemplate, not both",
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
    """Container image of the workers. If unset, the image in the job's profile is used."""
    template: dict[str, Any] | None = None
    """Pod template of the workers. It is merged over secure defaults."""
    data: tuple[DataEntry, ...] = Field((), max_length=64, strict=False)
    """Per-worker volumes and node placement (Kubernetes only)."""
    state_claim_template: dict[str, Any] | None = None
    """PersistentVolumeClaim to create for each worker, for the state that its task keeps when the
    pod is replaced (Kubernetes only).

    It is kept when the job is scaled down, and is deleted with the job. Without a claim, the state
    is lost with the pod.
    """
    state_claim_name: ObjectName | None = None
    """Existing PersistentVolumeClaim for the state. ``{index}`` is replaced by the worker's index.
    It is kept when the job is deleted."""
    sites: tuple[Site, ...] = Field((), max_length=64, strict=False)
    """Organizations that run their own workers. No pods are created for their slots.
    ``fedcore run`` starts all workers locally, to test the job.
    """
    code: SiteCode = SiteCode()
    """The code that the sites must have. Can be changed while the job runs."""
    max_samples: int | None = Field(None, ge=1, lt=2**29)
    """Maximum number of samples per worker. A worker that registers with more is refused. This
    limits each worker's weight in the mean, which a dishonest worker could otherwise dominate. If
    unset, a worker is refused if it claims more than 1,000 times the samples of all others
    together, unless the mean is not weighted by samples.
    """
    max_initial_bytes: int | None = Field(None, ge=1, le=2**40)
    """Maximum size of the initial weights that a worker uploads. They define the size of the model,
    and so the memory and disk space that the coordinator and all workers need. It does not apply to
    ``task.initialWeights``. If unset, 2147483648 (2 GiB).
    """
    max_restarts_per_worker: int = Field(3, ge=0, le=100)
    """Number of times a worker is restarted after failures. Disruptions, such as an eviction or a
    lost node, do not count."""

    @property
    def trainers(self) -> int:
        """Number of workers that train. They have the lowest indexes."""
        return self.replicas - self.evaluators

    @property
    def organisations(self) -> list[str]:
        """Each trainer's organization. With sites, the job's own workers form one organization;
        without sites, each worker is its own.
        """
        named = {index: site.name for site in self.sites for index in site.slots}
        return [
            named.get(index, "the organiser" if self.sites else f"worker-{index}")
            for index in range(self.trainers)
        ]

    @property
    def site_keys(self) -> dict[int, str]:
        """Public keys by index, for the slots of sites that may participate."""
        return {
            index: site.public_key
            for site in self.sites
            if site.public_key and not site.suspended
            for index in site.slots
        }

    @property
    def site_slots(self) -> frozenset[int]:
        """Indexes of the workers that belong to sites."""
        return frozenset(
            index for site in self.sites for index in site.slots if index < self.replicas
        )

    @property
    def own_slots(self) -> tuple[int, ...]:
        """Indexes of the other workers, which are the job's own."""
        return tuple(sorted(set(range(self.replicas)) - self.site_slots))

    def sample_limit(self, index: int | None) -> int | None:
        """Return the maximum number of samples for the worker in this slot, or None if there is no
        limit.
        """
        limits = (site.max_samples for site in self.sites if index in site.slots)
        return next(limits, None) or self.max_samples

    @property
    def site_names(self) -> dict[str, str]:
        """The `display_name` of each worker that belongs to a site, by the worker's own name."""
        return {
            f"worker-{index}": self.display_name(index, None)
            for index in sorted(self.site_slots)
            if index < self.replicas
        }

    def display_name(self, index: int, worker: str | None) -> str:
        """Return the name of a slot in reports: that of its site, with the index if the site has
        several, or that of its worker.
        """
        site = next((site for site in self.sites if index in site.slots), None)
        if site is None:
            return worker or f"worker-{index}"
        return site.name if len(site.slots) == 1 else f"{site.name} (worker-{index})"

    @model_validator(mode="after")
    def _roles_fit(self) -> Self:
        if self.trainers < 0:
            raise broken(
                (
                    "evaluators",
                    f"{self.evaluators} is above replicas ({self.replicas}), which includes them",
                )
            )
        evaluators = range(self.trainers, self.replicas)
        for site in self.sites:
            if min(site.slots) < self.trainers and not site.slots.isdisjoint(evaluators):
                raise broken(
                    (
                        "sites",
                        (
                            f'"{site.name}" has slots that train and slots that only evaluate; '
                            "give it only one kind"
                        ),
                    )
                )
        return self

    @model_validator(mode="after")
    def _one_state(self) -> Self:
        if self.state_claim_name is not None and self.state_claim_template is not None:
            raise broken(("stateClaimName", "set stateClaimName or stateClaimTemplate, not both"))
        return self

    @model_validator(mode="after")
    def _no_conflicts(self) -> Self:
        problems = [("data", problem) for problem in _conflicts(self.data)] + [
            ("sites", problem) for problem in _shared(self.sites)
        ]
        if problems:
            raise broken(*problems)
        return self


class Quorum(Model):
    """Number of updates that a round needs, and how long it waits for them."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.graceSeconds) || self.graceSeconds <= self.roundTimeoutSeconds",
                "graceSeconds must not be greater than roundTimeoutSeconds",
            ),
            rule(
                "!has(self.workersPerRound) || self.minWorkers <= self.workersPerRound",
                "minWorkers must not be greater than workersPerRound",
            ),
        )
    )

    percent: int = Field(75, ge=1, le=100, json_schema_extra=_DEPENDS)
    """Percentage of the selected workers whose updates a round needs, rounded up. If unset, 75.
    With secure aggregation, the default is raised to what the protocol needs, and to 100 in a job
    with up to four sites."""
    min_workers: int = Field(1, ge=1, le=1000)
    """Minimum number of updates, regardless of ``percent``."""
    grace_seconds: int | None = Field(None, ge=0, le=3600)
    """Time that a round waits for the remaining workers after reaching its quorum.

    If unset, a quarter of the time to quorum, at least 1 s; but until ``roundTimeoutSeconds`` for a
    live worker that cannot be given less work, or is uploading a masked update.
    """
    round_timeout_seconds: int = Field(600, ge=1, le=_WEEK)
    """Time limit for a round. If there is no quorum by then, the round continues and
    ``lossGracePeriodSeconds`` starts counting."""
    loss_grace_period_seconds: int = Field(900, ge=0, le=_WEEK, json_schema_extra=_DEPENDS)
    """Time without a quorum after which the job fails with QuorumLost. 0 means no limit. If unset,
    900, or a week in a job with sites."""
    workers_per_round: int | None = Field(None, ge=1, le=1000)
    """Number of workers that each round samples at random. A worker that drops out is replaced. If
    unset, all workers are selected."""

    @model_validator(mode="after")
    def _grace_fits(self) -> Self:
        if self.grace_seconds is not None and self.grace_seconds > self.round_timeout_seconds:
            limit = f"roundTimeoutSeconds ({self.round_timeout_seconds})"
            raise broken(
                (
                    "graceSeconds",
                    (
                        f"{self.grace_seconds} is above {limit}; allowed: graceSeconds <= "
                        "roundTimeoutSeconds"
                    ),
                )
            )
        return self


class Workload(Model):
    """How much each worker trains in a round."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                (
                    "(has(self.minEpochs) ? self.minEpochs : 0.1) <= self.epochs && "
                    "(!has(self.maxEpochs) || self.epochs <= self.maxEpochs)"
                ),
                "epochs must be between minEpochs and maxEpochs",
            )
        )
    )

    policy: Literal["aimd", "deadline", "fixed"] = "aimd"
    """``fixed``: ``epochs`` for all. ``aimd``: less after a late update, more after a timely one.
    ``deadline``: based on measured speed."""
    epochs: float = Field(1.0, ge=0.01, le=1000)
    """Passes over a worker's data per round. Fractions are allowed."""
    min_epochs: float = Field(0.1, ge=0.01, le=1000, json_schema_extra=_DEPENDS)
    """Minimum number of epochs that a policy assigns. If unset, 0.1. With secure aggregation, the
    default is at least half of ``epochs``, because much smaller updates would not hide a large one,
    and ``epochs`` for a built-in analysis, which always reads all rows."""
    max_epochs: float | None = Field(None, ge=0.01, le=1000)
    """Maximum number of epochs that a policy assigns. If unset, ``epochs``."""

    @property
    def ceiling(self) -> float:
        """The effective ``maxEpochs``."""
        return self.epochs if self.max_epochs is None else self.max_epochs

    @property
    def longest(self) -> float:
        """The maximum number of epochs that the policy can assign in a round."""
        return self.epochs if self.policy == "fixed" else self.ceiling

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.min_epochs > self.epochs:
            at = "minEpochs" if "min_epochs" in self.model_fields_set else "epochs"
            text = (
                f"minEpochs ({self.min_epochs:g}) is above epochs ({self.epochs:g}); allowed: "
                "minEpochs <= epochs <= maxEpochs"
            )
            raise broken((at, text))
        if self.max_epochs is not None and self.epochs > self.max_epochs:
            raise broken(
                (
                    "maxEpochs",
                    (
                        f"{self.max_epochs:g} is below epochs ({self.epochs:g}); allowed: "
                        "minEpochs <= epochs <= maxEpochs"
                    ),
                )
            )
        return self


class Evaluation(Model):
    """When the global model is evaluated, which one is the best, and when training stops early."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "has(self.metric) || !(has(self.mode) || has(self.target) || has(self.patience))",
                "mode, target and patience need metric",
            ),
            rule(
                f"!has(self.metric) || has(self.mode) || self.metric in {[*MODES]}",
                "set mode to max or min for this metric",
            ),
            rule("has(self.patience) || !has(self.minDelta)", "minDelta needs patience"),
        )
    )

    every_rounds: int = Field(1, ge=0, le=10_000)
    """Evaluate the initial model, and then the global model every n rounds. 0 evaluates only the
    final model."""
    metric: Name | None = None
    """The main metric, such as ``roc_auc`` or ``test_accuracy``. The global model with its best
    value is kept as best.safetensors. If unset, ``accuracy`` or another well-known metric that the
    task reports.
    """
    mode: Literal["max", "min"] | None = None
    """Whether higher or lower values of ``metric`` are better. It may be omitted for ``loss`` and
    the names of the built-in metrics."""
    target: float | None = Field(None, allow_inf_nan=False)
    """Stop training when ``metric`` reaches this value."""
    patience: int | None = Field(None, ge=1, le=100_000)
    """Stop training after this many evaluations in a row without an improvement of ``metric``."""
    min_delta: float | None = Field(None, ge=0, allow_inf_nan=False)
    """For ``patience``, a change counts as an improvement only if it is larger than this. If unset,
    0."""
    baselines: bool = False
    """After the last round, each worker also trains alone for as many rounds and epochs, and
    evaluates both models on its own data. A simulation also trains on the pooled data, and
    evaluates each client's model on each client's data.
    """

    @model_validator(mode="after")
    def _parts_fit(self) -> Self:
        given = [name for name in ("mode", "target", "patience") if getattr(self, name) is not None]
        if self.metric is None and given:
            raise broken(
                (given[0], "needs evaluation.metric, the name of the metric to which it applies")
            )
        if self.metric is not None and self.mode is None and self.metric not in MODES:
            raise broken(
                (
                    "metric",
                    (
                        f'it is unknown whether a higher "{self.metric}" is better; set '
                        "evaluation.mode to max or min"
                    ),
                )
            )
        if self.min_delta is not None and self.patience is None:
            raise broken(
                ("minDelta", "applies only to evaluation.patience; set that, or remove this")
            )
        return self


class Aggregation(Model):
    """How updates are aggregated into the next global model."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!has(self.clipNorm) || !has(self.maxNorm) || self.clipNorm <= self.maxNorm",
                "clipNorm must not be greater than maxNorm",
            ),
        )
    )

    algorithm: Annotated[str, AfterValidator(_algorithm)] = Field(
        "fedavg", json_schema_extra={"enum": [*ALGORITHMS]}
    )
    """``fedavg``: the mean of the updates, weighted by samples. ``trimmedmean``: the mean without
    the smallest and largest values, which is robust to a few bad updates. The result does not
    depend on the order of arrival.
    """
    server_optimizer: Literal["fedavgm", "fedadagrad", "fedadam", "fedyogi"] | None = None
    """Optimizer that steps from the global model towards the result of ``algorithm``. Without one,
    that result is the next model."""
    parameters: dict[Name, Annotated[str, Field(max_length=256)]] = Field({}, max_length=16)
    """Parameters of the algorithm and of the server optimizer. ``trimmedmean`` has ``trim``, the
    fraction dropped at each end (default 0.2), and ``group``, the number of updates that are
    averaged first (2). ``fedavgm`` has ``learningRate`` (1) and ``momentum`` (0.9). The adaptive
    optimizers have ``learningRate`` (0.01), ``beta1`` (0.9; 0 for ``fedadagrad``), ``beta2`` (0.99;
    not for ``fedadagrad``) and ``tau`` (0.001).
    """
    max_norm: float | None = Field(None, ge=0, allow_inf_nan=False)
    """Maximum L2 norm of an update's delta from the global model, over all trained tensors. A
    larger update is rejected with the reason ``norm``. By default, a value is rejected only if it
    is 2**100 times larger than both 1 and every value of its tensor in the global model.
    """
    clip_norm: float | None = Field(None, ge=1e-9, allow_inf_nan=False)
    """Clip each delta to this L2 norm, so that a larger update still counts."""
    compare_updates: bool = False
    """Report the norm and direction of each update. The coordinator keeps all updates until their
    round closes."""

    @property
    def rule(self) -> Algorithm:
        """The algorithm, followed by the server optimizer if there is one."""
        if self.server_optimizer is None:
            return ALGORITHMS[self.algorithm]
        return SERVER_OPTIMIZERS[self.server_optimizer].after(ALGORITHMS[self.algorithm])

    @model_validator(mode="after")
    def _parts_fit(self) -> Self:
        if (
            self.clip_norm is not None
            and self.max_norm is not None
            and self.clip_norm > self.max_norm
        ):
            raise broken(
                (
                    "clipNorm",
                    (
                        f"{self.clip_norm:g} is above maxNorm ({self.max_norm:g}), so each "
                        "clipped update would be rejected"
                    ),
                )
            )
        return self

    @model_validator(mode="after")
    def _parameters_fit(self) -> Self:
        problems = self.rule.check_parameters(self.parameters)
        if problems:
            raise broken(*(("parameters", problem) for problem in problems))
        return self


class Transport(Model):
    """How updates and the global model are transferred."""

    upload: Literal["weights", "bfloat16", "int8", "fixed32", "fixed40", "fixed64"] = Field(
        "weights", json_schema_extra=_DEPENDS
    )
    """``weights``: the new weights, unchanged. ``bfloat16`` and ``int8``: the quantized delta, in
    half or a quarter of the bytes of float32. The rounding error is added to the worker's next
    update (error feedback). ``fixed32``, ``fixed40`` and ``fixed64``: only with secure aggregation,
    the bits per value of the tensors that ``exactBytes`` does not cover. If unset, ``weights``, or
    ``fixed40`` with secure aggregation, which keeps at least 28 bits of each tensor's largest
    delta.
    """
    download: Literal["weights", "bfloat16", "int8"] = "weights"
    """``bfloat16`` and ``int8``: the delta between consecutive global models is quantized to this
    type, and workers download only that."""
    exact_bytes: int | None = Field(None, ge=0, le=2**30)
    """With secure aggregation: bytes of an upload to spend on float tensors that are summed
    exactly, smallest first. A float32 value takes 40 bytes and a float64 value 268. Integers are
    always exact. If unset, 4194304 (4 MiB).
    """

    @property
    def is_fixed_point(self) -> bool:
        """Whether ``upload`` names an encoding of secure aggregation."""
        return self.upload.startswith("fixed")


class Simulation(Model):
    """Simulated clients, which the workers train in turn, so that a few processes can run a job
    with many clients.
    """

    clients: int = Field(ge=1, le=100_000)
    """Number of clients. Each has the index, the data and the state that it would have as a
    worker."""
    clients_per_round: int | None = Field(None, ge=1, le=100_000)
    """Number of clients that each round samples, in the same way as ``quorum.workersPerRound``. If
    unset, all clients train."""
    batched: bool = False
    """Train many clients of a ``TorchTask`` at once, which is faster for small models. The result
    differs by rounding errors."""

    @property
    def sample_size(self) -> int:
        """Number of clients that each round trains."""
        return min(self.clients_per_round or self.clients, self.clients)


_S3_URL = r"^s3://[a-z0-9][a-z0-9.-]{1,61}[a-z0-9](/[A-Za-z0-9_][A-Za-z0-9_.=-]*)+/?$"


def _s3_url(url: str) -> str:
    if not re.fullmatch(_S3_URL, url):
        raise ValueError(
            "must be s3://BUCKET/PREFIX, such as s3://my-bucket/runs/mnist; the prefix may "
            "contain letters, digits and _ . = - /"
        )
    return url.rstrip("/")


_EPHEMERAL = "self.?ephemeral.orValue(false)"
_NOT_EPHEMERAL = "an ephemeral run directory has no storage; remove ephemeral or the storage"
_NOT_CREATED = "whenDeleted applies only to a volume that the operator creates; remove it"


class CheckpointSpec(Model):
    """Storage of the run directory, with checkpoints and model. On Kubernetes, the default is the
    profile's bucket, or a volume.
    """

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "!(has(self.claimName) && has(self.volumeClaimTemplate))",
                "set claimName or volumeClaimTemplate, not both",
            ),
            rule(
                (
                    f"!{_EPHEMERAL} || !(has(self.claimName) || has(self.volumeClaimTemplate) || "
                    "has(self.url))"
                ),
                _NOT_EPHEMERAL,
            ),
            rule(
                (
                    "!has(self.whenDeleted) || has(self.volumeClaimTemplate) || "
                    f"!(has(self.claimName) || has(self.url) || {_EPHEMERAL})"
                ),
                _NOT_CREATED,
            ),
        )
    )

    volume_claim_template: dict[str, Any] | None = None
    """PersistentVolumeClaim to create for the job. If unset, the job's profile decides size and
    StorageClass."""
    claim_name: ObjectName | None = None
    """Existing PersistentVolumeClaim to use. It is kept when the job is deleted."""
    url: (
        Annotated[
            str,
            Field(max_length=400, json_schema_extra={"pattern": _S3_URL}),
            AfterValidator(_s3_url),
        ]
        | None
    ) = None
    """Location of this run in object storage, ``s3://BUCKET/PREFIX``. It holds checkpoints, events
    and results, so that a coordinator can continue on any machine. A volume is then not needed."""
    when_deleted: Literal["Retain", "Delete"] | None = None
    """What happens to the claim that the operator created when the job is deleted, including by its
    TTL. If unset, ``Retain``."""
    ephemeral: bool | None = None
    """Use no volume. The model is then lost when the job ends, and a restarted coordinator begins
    at round 1."""
    keep: int = Field(3, ge=2, le=1000)
    """Number of checkpoints to keep. At least 2, because a crash can damage the latest one."""

    @property
    def needs_claim(self) -> bool:
        """Whether the operator creates a claim: from the template, or because nothing else would
        keep the model.
        """
        return self.volume_claim_template is not None or not (
            self.claim_name or self.url or self.ephemeral
        )

    @model_validator(mode="after")
    def _one_source(self) -> Self:
        if self.volume_claim_template is not None and self.claim_name is not None:
            raise broken(("claimName", "set claimName or volumeClaimTemplate, not both"))
        if self.ephemeral and (self.volume_claim_template, self.claim_name, self.url) != (
            None,
            None,
            None,
        ):
            raise broken(("ephemeral", _NOT_EPHEMERAL))
        if self.when_deleted is not None and not self.needs_claim:
            raise broken(("whenDeleted", _NOT_CREATED))
        return self


class CoordinatorSpec(Model):
    """Pod and checkpoints of the coordinator, which averages the updates."""

    image: Image | None = None
    """Container image of the coordinator. If unset, the image in the job's profile is used."""
    template: dict[str, Any] | None = None
    """Pod template of the coordinator. It is merged over secure defaults."""
    max_restarts: int = Field(3, ge=0, le=100)
    """Number of restarts after failures before the job fails with CoordinatorFailed."""
    checkpoint: CheckpointSpec = CheckpointSpec()
    """Storage of the run directory, with checkpoints and model. On Kubernetes, the default is the
    profile's bucket, or a volume."""


class FailurePolicy(Model):
    """How failed processes are restarted."""

    restart_backoff_seconds: int = Field(10, ge=1, le=3600)
    """Delay before the first restart. It doubles with each further failure, up to 300 s."""


class MetricsSpec(Model):
    """The coordinator's Prometheus metrics."""

    per_worker: Literal["auto", "always", "never"] = "auto"
    """Which workers have per-worker metrics. ``auto``: all in a job of up to 200 workers, otherwise
    50 of them."""
    linger_seconds: int = Field(45, ge=0, le=600)
    """Time that the coordinator waits for a last scrape after the job has ended."""


class SecureAggregation(Model):
    """Secure aggregation: updates are masked so that the coordinator learns only their sum."""

    mode: Literal["off", "required"] | None = None
    """``required``: every update is sent with secure aggregation. If unset, it is required in a job
    with sites."""
    colluding: int = Field(1, ge=0, le=100)
    """Number of organizations that may collude with the coordinator without learning an individual
    update. A higher value requires more members to respond before a sum can be unmasked. In a job
    without sites, each worker counts as one organization.
    """
    minimum_cohort: int = Field(3, ge=3, le=1000)
    """Minimum number of organizations in a sum, at least ``colluding`` + 2. In a sum of two, each
    could infer the other's update."""


class Security(Model):
    """Encryption between workers and coordinator, and secure aggregation."""

    tls: bool = True
    """Use TLS on a cluster. ``fedcore run`` uses it only if the job file sets this to true."""
    secure_aggregation: SecureAggregation = SecureAggregation()
    """Let the coordinator learn only the sum of the updates."""


class PrivateMetric(Model):
    """A validation metric that is sent with noise."""

    model_config = ConfigDict(
        json_schema_extra=rules(rule("self.min < self.max", "min must be less than max"))
    )

    name: Name
    """Name of the metric in the task, such as ``accuracy`` or ``loss``."""
    min: float = Field(0.0, ge=-(10**12), le=10**12)
    """Each record's value is clipped to at least this."""
    max: float = Field(ge=-(10**12), le=10**12)
    """Each record's value is clipped to at most this. The noise is proportional to the width of the
    range."""

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.min >= self.max:
            raise broken(("max", f"{self.max:g} is not above min, which is {self.min:g}"))
        return self


class Privacy(Model):
    """Differential privacy: noise ensures that the model reveals little about any single record,
    patient or client.
    """

    unit: Literal["record", "patient", "client"] = "record"
    """The unit of privacy. ``record``: one sample of one worker, which adds the noise itself.
    ``patient``: likewise, all of its samples that belong to one person. ``client``: all data of one
    worker or simulated client. The coordinator then adds the noise, and has to be trusted.
    """
    epsilon: float = Field(gt=0, le=MAX_EPSILON)
    """Each worker's or client's budget for the whole job; smaller is more private.

    The noise is calibrated from it and the rounds, and from epochs and batch size or from the
    fraction of clients that a round samples.
    """
    delta: float = Field(DEFAULT_DELTA, ge=MIN_DELTA, le=MAX_DELTA)
    """The delta of (epsilon, delta)-differential privacy. Choose it well below 1/n for a worker
    with n samples, or a job with n clients."""
    clip: float = Field(1.0, ge=1e-6, le=1e6)
    """Clipping norm: the maximum L2 norm of a per-sample gradient or, with the unit ``client``, of
    a client's delta in one round."""
    metrics: tuple[PrivateMetric, ...] = Field(
        (),
        max_length=MAX_METRICS,
        strict=False,
        json_schema_extra={"x-kubernetes-list-map-keys": ["name"]},
    )
    """Validation metrics that workers send with noise, within the same budget. By default, they
    send none."""
    reveal_metrics: bool = False
    """With the unit ``client``: evaluate the global model on the workers' validation data.

    No noise is added to these metrics, so validation records are not protected.
    """

    @model_validator(mode="after")
    def _metrics_fit(self) -> Self:
        if len({metric.name for metric in self.metrics}) < len(self.metrics):
            raise broken(("metrics", "a name appears twice; remove one of the entries"))
        return self


# Rules for changes of a job

DEFINING_PARTS = (
    "seed",
    "task",
    "strategy",
    "workload",
    "aggregation",
    "transport",
    "simulation",
    "privacy",
)
"""Parts of the spec that define the result of a run. They cannot change while it runs or when it is
resumed."""
FIXED_EVALUATION = (
    "spec.workers.evaluators",
    "spec.evaluation.metric",
    "spec.evaluation.mode",
    "spec.evaluation.baselines",
)
"""Further fields that cannot change, because earlier evaluations or the workers' registrations
depend on them."""
_NOT_STARTED = "!has(oldSelf.?status.startTime)"
"""A job that has not started may still be corrected."""
_NOT_ACCEPTED = (
    "has(oldSelf.status.conditions) && oldSelf.status.conditions.exists(one, one.type == "
    "'Accepted' && one.status == 'False')"
)
"""An entry that made a running job invalid may be removed again."""
_IMMUTABLE = (
    *(f"spec.{part}" for part in DEFINING_PARTS if part != "task"),
    *(f"spec.task.{to_camel(name)}" for name in TaskSpec.model_fields if name != "stall_seconds"),
    "spec.coordinator.checkpoint",
    "spec.workers.stateClaimTemplate",
    "spec.workers.stateClaimName",
    "spec.security",
    *FIXED_EVALUATION,
)
_HAS_ENDED = "has(oldSelf.status.completionTime)"
_FIXED_WHILE_RUNNING = (
    "spec.profile",
    "spec.project",
    "spec.coordinator",
    "spec.workers.image",
    "spec.workers.template",
)
"""They may change between the end of a job and its continuation, because they may hold the cause of
a failure."""

_ALWAYS_SET = {
    f"spec.{part}"
    for part in ("seed", "workload", "aggregation", "transport", "coordinator", "security")
}
"""They are required, or the API server fills in their defaults."""


def _unchanged(path: str) -> str:
    if path in _ALWAYS_SET:
        return f"self.{path} == oldSelf.{path}"
    return (
        f"has(self.{path}) == has(oldSelf.{path}) && (!has(self.{path}) || self.{path} == "
        f"oldSelf.{path})"
    )


_MODE = "self.security.secureAggregation.mode"
_TRAINERS = "self.workers.replicas - self.workers.evaluators"
_ONLY_EVALUATES = "self.workers.evaluators == self.workers.replicas"
_EVALUATION_JOB = "a job in which all workers are evaluators"
_FOR_TRAINING = (
    *(
        "rounds",
        "strategy",
        "simulation",
        "privacy",
        "workload",
        "aggregation",
        "transport",
        "evaluation",
    ),
    *(
        f"quorum.{name}"
        for name in ("percent", "min_workers", "grace_seconds", "workers_per_round")
    ),
)
_MAX_ROUNDS = 100_000
_UNMASKED = f"!{SECURE_CEL}"
_ONLY_SECURE = "transport.exactBytes and a fixed-point transport.upload need secure aggregation"
_OR_OFF = (
    ', or set security.secureAggregation.mode to "off", which lets the coordinator see each update'
)


def _with_conflicts(*own: dict[str, str]) -> Callable[[dict[str, Any], type[Any]], None]:
    """Return the ``json_schema_extra`` that adds these CEL rules, and one for each pair of options
    that cannot be combined.
    """
    return lambda schema, model: schema.update(rules(*own, *cel_rules(model)))


class Spec(Model):
    """What to train, with which workers, and when to stop."""

    model_config = ConfigDict(
        json_schema_extra=_with_conflicts(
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
                (
                    "quorum.minWorkers must not be greater than workers.replicas, without the "
                    "evaluators"
                ),
            ),
            rule(
                (
                    "!self.evaluation.baselines || !has(self.simulation) || "
                    f"self.simulation.clients <= {_MAX_BASELINE_CLIENTS}"
                ),
                f"evaluation.baselines allows at most {_MAX_BASELINE_CLIENTS} simulated clients",
            ),
            rule(
                f"has({_MODE}) || {_ONLY_EVALUATES} || !(size(self.workers.sites) in [1, 2])",
                'with fewer than 3 sites, set security.secureAggregation.mode: "off"',
            ),
            rule(
                f"{SECURE_CEL} || !(has(self.transport.exactBytes)"
                " || has(self.transport.upload) && self.transport.upload.startsWith('fixed'))",
                _ONLY_SECURE,
            ),
            rule(
                (
                    f"!has(self.simulation) || {_TRAINERS} <= self.simulation.clients && "
                    f"(!has(self.simulation.clientsPerRound) || {_TRAINERS} <= "
                    "self.simulation.clientsPerRound)"
                ),
                (
                    "workers.replicas must not be greater than the number of simulated clients in "
                    "a round"
                ),
            ),
        )
    )

    task: TaskSpec
    """The code that the workers run."""
    strategy: StrategySpec | None = None
    """Your own server-side algorithm. If it is set, ``rounds`` is an upper limit. If unset,
    ``aggregation`` applies."""
    study: Study | None = None
    """What the sites' data stewards are told about the job. It can change at any time; each site
    then has to approve the job again."""
    project: ProjectSpec | None = None
    """A project's files and packages, for pods whose image lacks them (Kubernetes only).
    ``kubectl fedjob submit`` sets it."""
    rounds: int = Field(
        0,
        ge=1,
        le=_MAX_ROUNDS,
        json_schema_extra=_DEPENDS | rules(rule("self >= oldSelf", "rounds can only be increased")),
    )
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
    seed: int = Field(0, ge=0, le=2**31 - 1)
    """Seed of all random choices in the job."""
    suspend: bool = False
    """Stop the job and delete its pods; keep its state so that it can be resumed."""
    resume_count: int | None = Field(None, ge=0, le=100_000)
    """Increase it to continue a job that has failed or stopped early (Kubernetes only).
    ``kubectl fedjob resume`` does so."""
    startup_deadline_seconds: int = Field(1800, ge=0, le=_WEEK, json_schema_extra=_DEPENDS)
    """Time limit until enough workers for a quorum are ready. 0 means no limit. If unset, 1800, or
    no limit in a job with sites."""
    active_deadline_seconds: int | None = Field(None, ge=1, le=_YEAR)
    """Time limit for the job. It is reset when a job is resumed or continued."""
    ttl_seconds_after_finished: int | None = Field(None, ge=0, le=_YEAR)
    """Time after the job ends at which the FederatedJob is deleted. If unset, it is kept. The
    checkpoint volume is kept by default."""
    clean_pod_policy: Literal["Running", "All", "None"] = "Running"
    """Pods to delete when the job has ended: those that are still running, all, or none."""
    metrics: MetricsSpec = MetricsSpec()
    """The coordinator's Prometheus metrics."""
    security: Security = Security()
    """Encryption between workers and coordinator, and secure aggregation."""
    privacy: Privacy | None = None
    """Differential privacy. If unset, no noise is added."""

    @property
    def encoding(self) -> FixedPointEncoding | None:
        """The encoding of the updates for secure aggregation, or None if it is off."""
        transport = self.transport
        if not transport.is_fixed_point:
            return None
        given = {
            "width": int(transport.upload.removeprefix("fixed")),
            "max_norm": self.aggregation.max_norm,
        }
        return FixedPointEncoding.model_validate(
            given | transport.model_dump(include={"exact_bytes"}, exclude_none=True)
        )

    @property
    def compression(self) -> str | None:
        """Name of the codec that compresses updates, if there is one."""
        return self.transport.upload if self.transport.upload in COMPRESSING else None

    @property
    def download_compression(self) -> Compression | None:
        """The compression of deltas between global models, if any."""
        return None if self.transport.download == "weights" else self.transport.download

    @property
    def only_evaluates(self) -> bool:
        """Whether the job evaluates a model without training it."""
        return not self.workers.trainers

    @property
    def needed_workers(self) -> tuple[int, int]:
        """How many workers the job needs, and among how many of the lowest indexes. A job that only
        evaluates needs all.
        """
        workers = self.workers
        return (
            (workers.replicas, workers.replicas)
            if self.only_evaluates
            else (required(self.quorum, workers.trainers), workers.trainers)
        )

    @model_serializer(mode="wrap")
    def _omit_zero_rounds(self, serialize: Callable[[Self], dict[str, Any]]) -> dict[str, Any]:
        return {name: value for name, value in serialize(self).items() if name != "rounds" or value}

    @model_validator(mode="after")
    def _evaluation_job_fits(self) -> Self:
        if not self.only_evaluates:
            return self
        if self.task.initial_weights is None:
            raise broken(
                (
                    "workers.evaluators",
                    (
                        f"{_EVALUATION_JOB} needs task.initialWeights; to train, raise replicas, "
                        "which includes them"
                    ),
                )
            )
        plain = Spec.model_construct(task=self.task, workers=self.workers)
        unused = [
            ".".join(map(to_camel, path.split(".")))
            for path in _FOR_TRAINING
            if attrgetter(path)(self) != attrgetter(path)(plain)
        ]
        unused += (
            ["security.secureAggregation"]
            if self.security.secure_aggregation.mode == "required"
            else []
        )
        if unused:
            raise broken(
                *((path, f"has no effect in {_EVALUATION_JOB}; remove it") for path in unused)
            )
        return self

    @model_validator(mode="after")
    def _expand_analysis(self) -> Self:
        """Fill in the strategy and the rounds of a built-in analysis, and require them of other
        jobs.
        """
        if self.only_evaluates:
            return self
        if self.task.analysis is None:
            if not self.rounds:
                raise broken(
                    ("rounds", f"missing; allowed: a whole number from 1 to {_MAX_ROUNDS}")
                )
            if self.strategy is not None and not self.strategy.entrypoint:
                raise broken(("strategy.entrypoint", "missing; name the strategy as module:class"))
            return self
        analysis, given = BUILT_IN_ANALYSES[self.task.analysis], self.strategy or StrategySpec()
        if given.entrypoint not in {"", analysis.strategy} or given.methods not in {
            StrategySpec().methods,
            analysis.methods,
        }:
            raise broken(
                ("strategy", "task.analysis brings its own strategy; remove entrypoint and methods")
            )
        strategy = given.model_copy(
            update={"entrypoint": analysis.strategy, "methods": analysis.methods}
        )
        rounds = self.rounds or min(
            analysis.rounds(self.task.parameters, given.parameters), _MAX_ROUNDS
        )
        return self.model_copy(update={"strategy": strategy, "rounds": rounds})

    @model_validator(mode="after")
    def _mask_for_sites(self) -> Self:
        """Default to secure aggregation with sites, and to the encoding, workload and quorum that
        it needs.

        Later validators see the result.
        """
        secure, sites = self.security.secure_aggregation, self.workers.sites
        defaults: dict[str, Model] = {}
        if secure.mode is None and sites and not self.only_evaluates:
            if len(sites) < 3:
                raise broken(
                    (
                        "workers.sites",
                        f"fewer than 3 sites cannot hide each other's updates; add sites{_OR_OFF}",
                    )
                )
            secure = secure.model_copy(update={"mode": "required"})
            defaults["security"] = self.security.model_copy(update={"secure_aggregation": secure})
        transport, workload = self.transport, self.workload
        if secure.mode != "required":
            given = {
                "upload": transport.is_fixed_point or None,
                "exactBytes": transport.exact_bytes,
            }
            if name := next((name for name, value in given.items() if value is not None), None):
                raise broken(
                    (
                        f"transport.{name}",
                        (
                            f"{_ONLY_SECURE}; remove it, or set security.secureAggregation.mode "
                            "to required"
                        ),
                    )
                )
            return self
        if "upload" not in transport.model_fields_set:
            defaults["transport"] = transport.model_copy(update={"upload": "fixed40"})
        if "min_epochs" not in workload.model_fields_set:
            least = workload.epochs if self.task.analysis else workload.epochs / 2
            defaults["workload"] = workload.model_copy(
                update={"min_epochs": max(workload.min_epochs, least)}
            )
        spec = self.model_copy(update=defaults)
        if "percent" in self.quorum.model_fields_set:
            return spec
        count = sample_size(self.quorum, self.workers.trainers)
        needed = (
            count
            if 0 < len(sites) <= FEW_SITES
            else sum(group.threshold for group in spec._worst_groups)  # noqa: SLF001 - a copy
        )
        percent = max(
            self.quorum.percent, 100 if needed >= count else 100 * (needed - 1) // count + 1
        )
        return spec.model_copy(
            update={"quorum": self.quorum.model_copy(update={"percent": percent})}
        )

    @model_validator(mode="after")
    def _options_combine(self) -> Self:
        if (conflict := find_conflict(options_of(self))) is not None:
            raise broken((conflict.option.path, conflict.message))
        clip, maximum = self.aggregation.clip_norm, self.aggregation.max_norm
        if (
            self.compression is not None
            and clip is not None
            and maximum is not None
            and maximum < 1.2 * clip
        ):
            raise broken(
                (
                    "aggregation.maxNorm",
                    (
                        f"{self.compression} rounds updates after clipping them; allow 1.2 times "
                        "clipNorm"
                    ),
                )
            )
        return self

    @property
    def masking(self) -> SecureAggregationTerms | None:
        """The job's requirements for secure aggregation, or None if it is off."""
        secure = self.security.secure_aggregation
        if secure.mode != "required":
            return None
        workload = self.workload
        return SecureAggregationTerms(
            format=SUM_FORMAT,
            entrypoint=self.task.worker_entrypoint,
            min_epochs=workload.epochs if workload.policy == "fixed" else workload.min_epochs,
            max_epochs=workload.longest,
            minimum_cohort=max(secure.minimum_cohort, secure.colluding + 2),
            colluding=secure.colluding,
            per_round=self.quorum.workers_per_round,
        )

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
    def _worst_groups(self) -> list[WorkerGroup]:
        """The groups of the round that needs most members. Its sample consists of the slots of the
        largest organizations.
        """
        masking, count = self.masking, sample_size(self.quorum, self.workers.trainers)
        if masking is None or count == self.workers.trainers:
            return self.groups(1)
        names = [
            name
            for name, slots in Counter(self.workers.organisations).most_common()
            for _ in range(slots)
        ]
        return make_groups(
            (range(len(group)) for group in split_groups(count)),
            names,
            masking.colluding,
            masking.minimum_cohort,
        )

    @property
    def smallest_cohort(self) -> int:
        """The fewest organizations that a secure sum of this job can have, or 0 without secure
        aggregation.
        """
        groups = self._worst_groups
        updates = required(self.quorum, self.workers.trainers) if len(self.groups(1)) == 1 else 0
        return min((group.fewest_organizations(updates) for group in groups), default=0)

    @model_validator(mode="after")
    def _sums_can_be_opened(self) -> Self:
        masking, replicas = self.masking, self.workers.trainers
        if masking is None:
            return self
        count, enough, groups = (
            sample_size(self.quorum, replicas),
            required(self.quorum, replicas),
            self._worst_groups,
        )
        if count < replicas < 2 * count:
            text = (
                f"with secure aggregation, replacing a sample takes {count} other workers; use at "
                f"most {replicas // 2}, or remove it"
            )
            raise broken(("quorum.workersPerRound", text + _OR_OFF))
        for group in groups:
            if (found := len(set(group.organisations.values()))) < group.minimum_cohort:
                need = f"secure aggregation needs {group.minimum_cohort} organizations"
                if count < replicas:
                    raise broken(
                        (
                            "quorum.workersPerRound",
                            (
                                f"{need}, and a round may sample only {found}; raise or remove "
                                f"it{_OR_OFF}"
                            ),
                        )
                    )
                where = (
                    "the job"
                    if len(groups) == 1
                    else f"the group of workers {group.number}, {group.number + len(groups)}, ..."
                )
                raise broken(
                    (
                        "security.secureAggregation",
                        f"{need}, and {where} has {found}; add sites{_OR_OFF}",
                    )
                )
        if enough < (total := sum(group.threshold for group in groups)):
            text = (
                f"secure aggregation needs {total} of {count} workers, but the quorum requires "
                f"only {enough}; raise quorum.percent{_OR_OFF}"
            )
            raise broken(("security.secureAggregation", text))
        return self

    @property
    def client_privacy(self) -> Privacy | None:
        """The privacy settings if the coordinator adds the noise, otherwise None."""
        return self.privacy if self.privacy is not None and self.privacy.unit == "client" else None

    @property
    def privacy_plan(self) -> PrivacyPlan | None:
        """The plan from which workers calibrate their noise, or None if they add none."""
        if self.privacy is None or self.client_privacy is not None:
            return None
        return PrivacyPlan(
            **self.privacy.model_dump(exclude={"reveal_metrics"}),
            rounds=self.rounds,
            epochs=self.workload.ceiling,
        )

    @property
    def clients(self) -> int:
        """Number of data holders: the workers, or the clients that they simulate."""
        return self.workers.trainers if self.simulation is None else self.simulation.clients

    @model_validator(mode="after")
    def _simulation_fits(self) -> Self:
        simulation, replicas = self.simulation, self.workers.trainers
        if simulation is None:
            return self
        if replicas > simulation.sample_size:
            raise broken(
                (
                    "workers.replicas",
                    (
                        f"{replicas} is above the "
                        f"{pluralize(simulation.sample_size, 'simulated client')} of a round"
                    ),
                )
            )
        return self

    @property
    def algorithm_name(self) -> str:
        """How updates are combined, for display, such as ``fedavg``, ``fedavg + fedadam`` or
        ``strategy``.
        """
        if self.strategy is not None:
            return "strategy"
        if self.aggregation.server_optimizer is not None:
            return f"{self.aggregation.algorithm} + {self.aggregation.server_optimizer}"
        return self.aggregation.algorithm

    @property
    def planned_epochs(self) -> float | None:
        """For a script: the number of epochs that a worker trains in the whole job if it is never
        late.
        """
        return None if self.task.script is None else max(self.rounds, 1) * self.workload.longest

    @property
    def step_order(self) -> StepOrder:
        """What the strategy of the job is told in every step."""
        own = self.strategy
        assert own is not None
        task = dict(self.task.parameters)
        job = self.seed, self.rounds, self.clients, refused_requests(self)
        uses = bool(self.workers.sites), self.evaluation.baselines
        return StepOrder(
            own.entrypoint,
            dict(own.parameters),
            task,
            own.methods,
            *job,
            own.timeout_seconds,
            *uses,
        )

    @model_validator(mode="after")
    def _evaluation_fits(self) -> Self:
        metric, privacy = self.evaluation.metric or "", self.privacy
        if (
            self.evaluation.baselines
            and self.simulation is not None
            and self.clients > _MAX_BASELINE_CLIENTS
        ):
            limit = (
                "each client's model is evaluated on each client's data, so at most "
                f"{_MAX_BASELINE_CLIENTS} can be simulated"
            )
            raise broken(("evaluation.baselines", f"{limit}, not {self.clients}"))
        is_from_trainers = metric and not (
            self.workers.evaluators and metric.startswith(TEST_PREFIX)
        )
        if (
            is_from_trainers
            and privacy is not None
            and not privacy.reveal_metrics
            and metric not in {one.name for one in privacy.metrics}
        ):
            advice = (
                "set privacy.revealMetrics"
                if privacy.unit == "client"
                else "add it to privacy.metrics"
            )
            raise broken(
                (
                    "evaluation.metric",
                    (
                        f'the workers of this private job do not send "{metric}"; {advice}, or '
                        "use a test set"
                    ),
                )
            )
        return self

    @model_validator(mode="after")
    def _wait_for_sites(self) -> Self:
        """Use longer default deadlines with sites, which may need days to approve a job or to
        maintain their machines.
        """
        if not self.workers.sites:
            return self
        quorum = self.quorum.model_copy(update={"loss_grace_period_seconds": _WEEK})
        defaults = {
            **(
                {}
                if "startup_deadline_seconds" in self.model_fields_set
                else {"startup_deadline_seconds": 0}
            ),
            **(
                {}
                if "loss_grace_period_seconds" in self.quorum.model_fields_set
                else {"quorum": quorum}
            ),
        }
        return self.model_copy(update=defaults)

    @model_validator(mode="after")
    def _quorum_fits(self) -> Self:
        if self.only_evaluates:
            return self
        replicas, quorum, algorithm = self.workers.trainers, self.quorum, self.aggregation.algorithm
        if quorum.min_workers > replicas:
            limit = (
                f"the {pluralize(replicas, 'worker that trains', 'workers that train')}"
                if self.workers.evaluators
                else f"workers.replicas ({replicas})"
            )
            raise broken(
                (
                    "quorum.minWorkers",
                    f"{quorum.min_workers} is above {limit}, so no round could end",
                )
            )
        if quorum.min_workers > sample_size(quorum, replicas):
            limit = f"workersPerRound ({quorum.workers_per_round})"
            raise broken(
                (
                    "quorum.minWorkers",
                    f"{quorum.min_workers} is above {limit}, so no round could end",
                )
            )
        total, enough = (
            self.aggregation.rule.min_updates(self.aggregation.parameters),
            required(quorum, replicas),
        )
        if enough < total:
            text = (
                f"{algorithm} needs {total} updates, but the quorum requires only {enough} of "
                f"{replicas}; raise quorum.percent or quorum.minWorkers"
            )
            raise broken(("aggregation.algorithm", text))
        return self


NAME_RULE = _root_rule(
    "metadata",
    f"self.metadata.name.size() <= 45 && self.metadata.name.matches('{_JOB_NAME}')",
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

    # A label has at most 63 characters, and pods add "-coordinator-" and an attempt of up to five
    # digits.
    name: Annotated[
        str,
        Field(max_length=45, json_schema_extra={"pattern": _JOB_NAME}),
        AfterValidator(_job_name),
    ]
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

    model_config = ConfigDict(
        json_schema_extra=rules(
            NAME_RULE,
            *(
                _root_rule(
                    path,
                    f"{_NOT_STARTED} || ({_unchanged(path)})",
                    f"{path} is immutable once the job has started",
                )
                for path in _IMMUTABLE
            ),
            *(
                _root_rule(
                    path,
                    f"{_NOT_STARTED} || {_HAS_ENDED} || ({_unchanged(path)})",
                    f"{path} is immutable once the job has started, until it ends",
                )
                for path in _FIXED_WHILE_RUNNING
            ),
            _root_rule(
                "spec",
                (
                    f"{_NOT_STARTED} || !has(self.spec.simulation) && "
                    f"{_UNMASKED.replace('self.', 'self.spec.')} || self.spec.workers.replicas == "
                    f"oldSelf.spec.workers.replicas && {_unchanged('spec.quorum.workersPerRound')}"
                ),
                (
                    "workers.replicas and workersPerRound are immutable once a job with secure "
                    "aggregation or simulated clients has started"
                ),
            ),
            _root_rule(
                "spec.workers.replicas",
                (
                    f"{_NOT_STARTED} || self.spec.workers.evaluators == 0 || "
                    "self.spec.workers.replicas == oldSelf.spec.workers.replicas"
                ),
                "workers.replicas is immutable once a job with evaluators has started",
            ),
            _root_rule(
                "spec.workers.replicas",
                f"{_NOT_STARTED} || !(has(self.spec.strategy) || has(self.spec.task.analysis))"
                " || self.spec.workers.replicas == oldSelf.spec.workers.replicas",
                "workers.replicas is immutable once a job with a strategy has started",
            ),
            _root_rule(
                "spec.workers.sites",
                f"{_NOT_STARTED} || has(self.spec.security.secureAggregation.mode)"
                " || (size(self.spec.workers.sites) > 0) == (size(oldSelf.spec.workers.sites) > 0)",
                "these sites would turn secure aggregation on or off in a job that has started",
            ),
            _root_rule(
                "spec.workers.data",
                (
                    f"{_NOT_STARTED} || ({_NOT_ACCEPTED}) || oldSelf.spec.workers.data.all(entry, "
                    "entry in self.spec.workers.data)"
                ),
                (
                    "entries can only be added to spec.workers.data once the job has started, "
                    "unless the job is not accepted"
                ),
            ),
        )
    )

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
    """Return whether a local run uses TLS: only if the job file sets it, because loopback needs
    none and the default is for clusters.
    """
    return (
        "security" in job.spec.model_fields_set
        and "tls" in job.spec.security.model_fields_set
        and job.spec.security.tls
    )
