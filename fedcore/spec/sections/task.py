"""The code of a job: ``spec.task``, ``spec.strategy`` and ``spec.project``."""

from __future__ import annotations

import re
import shlex
from typing import Annotated, ClassVar, Literal, Self

from pydantic import AfterValidator, ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore._util.installation import ExtensionError, load_analyses
from fedcore.protocol.disclosure import DATASET_NAME
from fedcore.spec.analyses import BUILT_IN_ANALYSES, AnalysisName
from fedcore.spec.field_types import WEEK_SECONDS, YEAR_SECONDS, Name, ObjectName
from fedcore.spec.literals import MAX_PARAMETER_CHARS, Parameter, Word
from fedcore.spec.model_source import SOURCE_RULES, check_source, is_path
from fedcore.spec.rules import DEPENDENT_DEFAULT, broken_rule, rule, rules

REQUIREMENT = r"""^[A-Za-z0-9][-A-Za-z0-9._,;<>=!~*+()'" \[\]]*$"""
"""A name with extras, versions and markers. It has no characters for a URL, a path or an option of
pip."""
_IDENTIFIERS = r"[A-Za-z_]\w*(\.[A-Za-z_]\w*)*"
_ENTRYPOINT = f"^{_IDENTIFIERS}:{_IDENTIFIERS}$"
"""Only for the API server, whose patterns support only ASCII letters."""
_SCRIPT_PATH = r"^([A-Za-z0-9_][-A-Za-z0-9_.]*/)*[A-Za-z0-9_][-A-Za-z0-9_.]*\.py$"
_ENTRYPOINT_OR_SCRIPT = "set exactly one of entrypoint, script and analysis"
_CHECKSUM_NEEDS_FILE = "initialWeightsSha256 needs initialWeights"
_SCRIPT_HAS_ARGS = "a script takes no parameters; use script.args"


def _check_entrypoint(value: str) -> str:
    module, colon, attribute = value.partition(":")
    if value.endswith(".py"):
        raise ValueError(
            f'"{value}" is a file; name a function in it, as in task:task, or for a training '
            f"script, replace entrypoint with script: {{path: {value}}}"
        )
    names = module.split(".") + attribute.split(".")
    if not colon or not all(name.isidentifier() for name in names):
        raise ValueError(
            f'invalid entrypoint "{value}"; '
            "allowed: module:attribute, for example fedcore.tasks.mnist:task"
        )
    return value


def _check_script_path(value: str) -> str:
    if not re.fullmatch(_SCRIPT_PATH, value):
        raise ValueError(
            f'invalid path "{value}"; allowed: a Python file in the job\'s folder or below it, '
            "for example src/train.py"
        )
    return value


def _check_requirement(value: str) -> str:
    if not re.fullmatch(REQUIREMENT, value):
        raise ValueError(
            f'invalid requirement "{value}"; '
            "allowed: a name with versions, such as scikit-learn>=1.5"
        )
    return value


class ScriptSpec(Model):
    """A training script that keeps its own loop, with ``fedcore.epochs``
    or ``fedcore.federate``.
    """

    path: Annotated[
        str,
        Field(max_length=256, json_schema_extra={"pattern": _SCRIPT_PATH}),
        AfterValidator(_check_script_path),
    ]
    """Python file, relative to the job file or to the Python path."""
    args: tuple[Word, ...] = Field((), max_length=64, strict=False)
    """Its arguments. ``{index}``, ``{replicas}``, ``{data}`` and ``{seed}`` are replaced by the
    worker's index, the number of workers, the worker's data path, and ``spec.seed``. ``{epochs}``,
    or with ``workload.steps``, ``{steps}`` is replaced by the length of the whole job. ``{state}``
    is replaced by a folder that survives restarts, for caches and predictions."""
    processes: int | None = Field(None, ge=1, le=64)
    """Processes that ``torchrun`` starts for each worker, such as one per GPU. If unset, the script
    runs as one process without ``torchrun``."""

    @model_validator(mode="after")
    def _check_args_length(self) -> Self:
        if len(shlex.join(self.args)) > MAX_PARAMETER_CHARS:
            raise broken_rule(
                "args", f"they are too long; allowed: {MAX_PARAMETER_CHARS} characters in total"
            )
        return self


CHANGEABLE_TASK_FIELDS = ("stall_seconds", "checkpoint_seconds")
"""The fields of `TaskSpec` that do not affect the result, and may be edited while a job runs."""


class TaskSpec(Model):
    """The code that the workers run."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "[has(self.entrypoint), has(self.script), has(self.analysis)]"
                ".exists_one(given, given)",
                _ENTRYPOINT_OR_SCRIPT,
            ),
            rule(
                "!has(self.script) || !has(self.parameters) || size(dyn(self.parameters)) == 0",
                _SCRIPT_HAS_ARGS,
            ),
            rule(
                "!has(self.initialWeightsSha256) || has(self.initialWeights)", _CHECKSUM_NEEDS_FILE
            ),
        )
    )

    entrypoint: (
        Annotated[
            str,
            Field(max_length=256, json_schema_extra={"pattern": _ENTRYPOINT}),
            AfterValidator(_check_entrypoint),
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
    parameters: dict[Name, Parameter] = Field({}, max_length=64)
    """Values that are passed to the task, such as ``{lr: 0.1, layers: [64, 32]}``. The task gives
    them types with ``fedcore.tasks.parse_parameters``."""
    initial_weights: (
        Annotated[
            str,
            Field(
                min_length=1,
                max_length=512,
                json_schema_extra=rules(*(rule(*parts) for parts in SOURCE_RULES)),
            ),
            AfterValidator(check_source),
        ]
        | None
    ) = None
    """Safetensors file with the initial global model: a path, relative to the job file;
    ``s3://BUCKET/KEY``; ``job:NAME`` for the final model of an earlier job of the same namespace,
    or of a local run; or ``job:NAME/best`` for its best model. If NAME ends in ``*``, it means the
    matching job that has succeeded last. If unset, a worker initializes the model.
    """
    initial_weights_sha256: str | None = Field(None, max_length=64, pattern="^[0-9a-f]{64}$")
    """SHA-256 that this file must have. Sites approve it with the job; for a path,
    ``fedcore run`` fills it in."""
    dataset: str | None = Field(None, max_length=63, pattern=DATASET_NAME)
    """Name of the dataset in each site's policy. It can be left out if a site offers only one."""
    disclosure: Literal["aggregate", "detailed"] | None = None
    """What the task's outputs can show, as its author declares it to the sites: only aggregates, or
    single records. If unset, noisy with ``privacy``, detailed if a strategy calls methods other
    than ``train``, and otherwise aggregate. Built-in analyses know their level.
    """
    stall_seconds: int | None = Field(None, ge=1, le=YEAR_SECONDS)
    """Time after which a training call that has neither returned nor reported progress is killed
    and restarted. It doubles after each kill. If unset, ten times the worker's longest earlier call
    and at least 60 s; but its first call, and one that keeps the CPU busy, get at least an hour or
    the round's time limit. It may be changed at any time.
    """
    checkpoint_seconds: float | None = Field(None, gt=0, le=WEEK_SECONDS)
    """Time between the checkpoints that a worker writes during its training, from which it goes on
    after a restart. If unset, 300. Where saving would take over 3% of the time, a worker saves less
    often. It may be changed at any time, and applies from the next round on.
    """

    @property
    def start_path(self) -> str | None:
        """``initialWeights`` if it is a path, and neither a URL nor a job."""
        source = self.initial_weights
        return source if source is not None and is_path(source) else None

    @property
    def copies_start_model(self) -> bool:
        """Whether ``initialWeights`` is a URL or a job, from which the coordinator makes a copy."""
        return self.initial_weights is not None and self.start_path is None

    @property
    def worker_entrypoint(self) -> str:
        """What workers run and sites approve: the entrypoint, or the path of the script."""
        if self.analysis is not None:
            return BUILT_IN_ANALYSES[self.analysis].task
        if self.script is not None:
            return self.script.path
        return self.entrypoint or ""

    @property
    def worker_parameters(self) -> dict[str, str]:
        """The parameters, or the settings of the script. `Spec.task_parameters` adds to them."""
        if self.script is None:
            return dict(self.parameters)
        settings = {"args": shlex.join(self.script.args)}
        if self.script.processes is not None:
            settings["processes"] = str(self.script.processes)
        return settings

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        sources = [
            code for code in (self.entrypoint, self.script, self.analysis) if code is not None
        ]
        if not sources:
            raise broken_rule("entrypoint", f"missing; {_ENTRYPOINT_OR_SCRIPT}")
        if len(sources) > 1:
            raise broken_rule("entrypoint", _ENTRYPOINT_OR_SCRIPT)
        if self.analysis is not None:
            try:
                load_analyses()
            except ExtensionError as error:
                raise broken_rule("analysis", str(error)) from None
        if self.script is not None and self.parameters:
            raise broken_rule("parameters", _SCRIPT_HAS_ARGS)
        if self.initial_weights_sha256 and not self.initial_weights:
            raise broken_rule("initialWeightsSha256", _CHECKSUM_NEEDS_FILE)
        return self


class StrategySpec(Model):
    """Your own server-side algorithm, which decides what the workers do in each round and what
    becomes of their replies.
    """

    entrypoint: Annotated[str, AfterValidator(_check_entrypoint)] = Field(
        "",
        max_length=256,
        json_schema_extra=DEPENDENT_DEFAULT | {"pattern": _ENTRYPOINT},
    )
    """Subclass of ``fedcore.strategy.Strategy``, as ``module:class``. On a cluster, it must be in
    the project or the workers' image. If unset, the strategy of ``task.analysis``."""
    parameters: dict[Name, Parameter] = Field({}, max_length=64)
    """Values that are passed to the strategy. Sites do not see them."""
    methods: tuple[Annotated[str, Field(max_length=64, pattern="^[A-Za-z][A-Za-z0-9_]*$")], ...] = (
        Field(("train",), min_length=1, max_length=16, strict=False)
    )
    """Methods of the task that the strategy may call. Sites approve this list. With only ``train``,
    the job can use compression, clipping, baselines and scripts."""
    timeout_seconds: int = Field(600, ge=1, le=WEEK_SECONDS)
    """Time limit for the strategy's work in one round, after which the job fails with
    StrategyFailed."""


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
            AfterValidator(_check_requirement),
        ],
        ...,
    ] = Field((), max_length=256, strict=False)
    """Packages that the project needs, such as ``scikit-learn>=1.5``. Those that the image lacks
    come from the administrator's index."""
    for_sites: bool | None = None
    """Offer the archive to the job's sites, because it contains the task's code. Otherwise they
    never get it."""
