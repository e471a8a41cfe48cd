"""``spec.study``: what the sites are told about a job, and the terms that they approve."""

# ruff: noqa: TC001 - pydantic reads the annotations

from __future__ import annotations

from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, ConfigDict, Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.protocol.disclosure import DATASET_NAME, Level
from fedcore.protocol.messages import DEFAULT_DELTA, MAX_DELTA, MIN_DELTA
from fedcore.protocol.sums import MAX_VALUES
from fedcore.spec.analyses import JobKind
from fedcore.spec.field_types import JobName, Name, ServerOptimizerName
from fedcore.spec.rules import broken_rule, rule, rules
from fedcore.spec.sections.codebook import Codebook

STUDY_FILE = "study.yaml"
MAX_RISK_TIMES = 20
_SHOWS_SITES = (
    "without secure aggregation, or with members: quorum, a site's own results can be read; set "
    "resultsBySite: true"
)
_POOLING_NEEDS = "pooledThresholds needs secureAggregation, members: all and disclosure: detailed"
_STEPS_OR_EPOCHS = "steps replaces epochs; remove one of the two"
_Text = Annotated[str, Field(max_length=256)]
_WORD = "[A-Za-z0-9][-A-Za-z0-9_.]*"
_ModelName = Annotated[str, Field(max_length=200, pattern=f"^(torch:|{_WORD}/)?{_WORD}$")]


def find_study_file(folder: Path) -> Path | None:
    """Return the study file in a job's folder or the one above, if there is one."""
    return next(filter(Path.is_file, [folder / STUDY_FILE, folder.parent / STUDY_FILE]), None)


def _check_date(text: str) -> str:
    return date.fromisoformat(text).isoformat()


class StudyBudget(Model):
    """The differential privacy that all training jobs of a study must have."""

    epsilon: float = Field(gt=0)
    """Maximum sum of the epsilons of all jobs."""
    delta: float = Field(DEFAULT_DELTA, ge=MIN_DELTA, le=MAX_DELTA)
    """Maximum delta of each job."""
    unit: Literal["record", "patient"] = "record"
    """What each job must protect."""


class StudyTerms(Model):
    """The limits within which a study's jobs run on a single approval. Changing any of them is an
    amendment, which the sites have to approve.
    """

    model_config = ConfigDict(
        json_schema_extra=rules(
            rule(
                "self.resultsBySite || (self.secureAggregation && self.members == 'all')",
                _SHOWS_SITES,
            ),
            rule(
                "!self.pooledThresholds || (self.secureAggregation && self.members == 'all' && "
                "self.disclosure == 'detailed')",
                _POOLING_NEEDS,
            ),
            rule("!has(self.steps) || self.epochs == 1.0", _STEPS_OR_EPOCHS),
        )
    )

    name: JobName
    """Name by which the sites recognize the study."""
    dataset: str = Field(max_length=63, pattern=DATASET_NAME)
    """Name of the dataset in each site's policy."""
    sites: tuple[JobName, ...] = Field(max_length=1000, strict=False)
    """Sites that train."""
    validation_sites: tuple[JobName, ...] = Field((), max_length=1000, strict=False)
    """Sites that only evaluate models. Their metrics are not masked."""
    kinds: tuple[JobKind, ...] = Field(min_length=1, max_length=16, strict=False)
    """Built-in analyses that jobs may run, and ``code`` for code that the sites review."""
    arguments: dict[Name, Annotated[tuple[_Text, ...], Field(max_length=64, strict=False)]] = Field(
        {}, max_length=64
    )
    """Parameters of a task, or options of a script such as ``--lr``, that may vary without a new
    review. Each has a list of values, or of ranges such as ``0.001..0.1``. A job's
    ``aggregation.parameters`` must be listed too, by names such as ``aggregation.learningRate``."""
    disclosure: Level = "aggregate"
    """Highest disclosure level of a job."""
    secure_aggregation: bool = True
    """Whether all training jobs must use secure aggregation."""
    members: Literal["all", "quorum"] = "all"
    """Whether each sum must include all sites of its job."""
    minimum_cohort: int = Field(3, ge=3, le=1000)
    """Minimum number of sites in a masked sum."""
    workers_per_site: int = Field(1, ge=1, le=1000)
    """Maximum number of workers at a site. Each answers once per round."""
    results_by_site: bool = False
    """Whether jobs may reveal a training site's own results, for example by leaving it out.
    Strategies, ``balanced``, equal weights and ``aggregation.clipNorm`` need it too."""
    pooled_thresholds: bool = False
    """Whether thresholds apply only to the results, and not to each site's sums. The organizer can
    then read single records. It needs masks, ``members: all`` and ``disclosure: detailed``, and
    each site's dataset has to permit it."""
    risk_times: tuple[Annotated[float, Field(gt=0)], ...] = Field(
        (), max_length=MAX_RISK_TIMES, strict=False
    )
    """Times at which Cox models may estimate absolute risk. A job asks for all of them or none.
    With ``disclosure: detailed``, it may choose any."""
    comparison: bool = False
    """Whether jobs may compare their model with training alone (``evaluation.baselines``)."""
    jobs: int = Field(ge=1, le=10_000)
    """Maximum number of jobs, including those that a site's data refuses. A job that is changed,
    for example by adding rounds, counts again."""
    rounds: int = Field(50, ge=1, le=1_000_000)
    """Maximum number of rounds in a job. The default is enough for statistics and regressions."""
    epochs: float = Field(1.0, gt=0)
    """``workload.epochs`` of every training job. This and the next six terms are exact, because
    the models of two nearly equal jobs can be subtracted."""
    steps: int | None = Field(None, ge=1, le=10**6)
    """``workload.steps`` of every training job, in place of ``epochs``."""
    proximal_mu: float = Field(0.0, ge=0, le=10**6)
    """``workload.proximalMu`` of every training job."""
    server_optimizer: ServerOptimizerName | None = None
    """``aggregation.serverOptimizer`` of every training job."""
    compression: bool = False
    """``transport.compression`` of every training job."""
    seed: int = Field(0, ge=0, le=2**31 - 1)
    """``seed`` of every training job."""
    initial_weights_sha256: str | None = Field(None, max_length=64, pattern="^[0-9a-f]{64}$")
    """SHA-256 of the ``task.initialWeights`` of every training job. If unset, one site's worker
    creates the initial model, which the others cannot verify."""
    privacy: StudyBudget | None = None
    """One privacy budget for the whole study."""
    until: Annotated[
        str,
        Field(max_length=10, pattern="^2[0-9]{3}-[0-9]{2}-[0-9]{2}$"),
        AfterValidator(_check_date),
    ]
    """Last day on which jobs may run, as YYYY-MM-DD in UTC."""

    @model_validator(mode="after")
    def _admits_what_it_reveals(self) -> Self:
        hides_sites = self.secure_aggregation and self.members == "all"
        if not hides_sites and not self.results_by_site:
            raise broken_rule("resultsBySite", _SHOWS_SITES)
        if self.pooled_thresholds and not (hides_sites and self.disclosure == "detailed"):
            raise broken_rule("pooledThresholds", _POOLING_NEEDS)
        return self

    @model_validator(mode="after")
    def _check_one_unit(self) -> Self:
        if self.steps is not None and self.epochs != 1:
            raise broken_rule("steps", _STEPS_OR_EPOCHS)
        return self

    @property
    def all_sites(self) -> tuple[str, ...]:
        """The sites that train, followed by those that only validate."""
        return tuple(dict.fromkeys(self.sites + self.validation_sites))

    @property
    def ends_at(self) -> float:
        """The end of the last day, in seconds since 1970."""
        last_day = datetime.fromisoformat(self.until).replace(tzinfo=UTC)
        return (last_day + timedelta(days=1)).timestamp()


class StudySpec(Model):
    """What the sites' data stewards approve. If a job for sites has none, it is read from a
    ``study.yaml`` in the job's folder or the one above.
    """

    title: str = Field("", max_length=200)
    """Title of the request. If empty, the name of the study or job."""
    purpose: str = Field("", max_length=2000)
    """Why the data is needed, in plain language."""
    contact: str = Field("", max_length=300)
    """Who is asking, and how to reach them."""
    ethics_reference: str = Field("", max_length=200)
    """Reference number of the ethics approval."""
    metrics: tuple[Name, ...] = Field(
        ("loss", "accuracy", "roc_auc", "concordance"), max_length=64, strict=False
    )
    """Metrics that the sites are asked to share if the task reports them. Without ``terms``,
    ``evaluation.metric`` is added."""
    pretrained_models: tuple[_ModelName, ...] = Field((), max_length=32, strict=False)
    """Models that confined code may read from a site's caches: a Hugging Face name such as
    ``distilbert/distilgpt2``, or a file or repository of ``torch.hub`` such as
    ``torch:resnet18-f37072fd.pth``."""
    sums: int = Field(0, ge=0, le=MAX_VALUES)
    """Maximum number of values that a job's code may add up across sites before it trains, for a
    scaler or class weights. The organizer and all sites see the totals. Without ``terms``, it
    defaults to the maximum if the code has such a call."""
    codebook: Codebook | None = None
    """The variables and the eligibility rules. Only a local analysis can do without it."""
    terms: StudyTerms | None = None
    """If unset, the study consists of this one job, which is approved exactly as it is."""
