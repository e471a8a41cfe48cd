"""The datasets in a site's policy, with the rules for every job that uses them."""

from __future__ import annotations

from pathlib import Path  # noqa: TC003 - pydantic reads the annotations at run time
from typing import Literal, Self

from pydantic import Field, model_validator

from fedcore._util.files.strict_model import Model
from fedcore.protocol.disclosure import Level  # noqa: TC001 - as above
from fedcore.protocol.messages import DEFAULT_DELTA, MAX_DELTA, MIN_DELTA
from fedcore.tasks.disclosure_thresholds import DatasetRules

_DEFAULTS = DatasetRules()


class PrivacyCeiling(Model):
    """The total privacy budget of a dataset, across all jobs."""

    ledger: Path | None = None
    """File that records the budget spent. By default, it is in the site's directory and is named
    after the dataset."""
    epsilon: float = Field(gt=0)
    """Maximum total epsilon of all jobs in the ledger."""
    delta: float = Field(DEFAULT_DELTA, ge=MIN_DELTA, le=MAX_DELTA)
    """Delta at which the epsilon limit applies."""
    unit: Literal["record", "patient"] = "record"
    """What the limit protects. Jobs with another ``privacy.unit`` are refused."""

    def locate_ledger(self, dataset: str, site_dir: Path) -> Path:
        """Return the ledger's path, given the name of the dataset."""
        return self.ledger or site_dir / f"{dataset}.ledger"


class SiteDataset(Model):
    """Data of the site, and the rules for every job that uses it.

    Relative paths are resolved against the policy file.
    """

    path: Path | None = None
    """File or folder that is passed to the task. If the site has only one dataset, the default is
    ``FEDCORE_DATA``."""
    link_targets: tuple[Path, ...] = ()
    """Files and folders outside ``path`` to which its symbolic links may lead. Code that is
    approved for the dataset can read all that is in them."""
    person: str | None = Field(None, min_length=1)
    """Column that identifies a person. Thresholds count its distinct values, and it is never sent.
    If unset, each row is one person."""
    columns: tuple[str, ...] | None = Field(None, min_length=1)
    """Columns of the source that jobs and mappings may read. If unset, all but ``person``."""
    allow: Level | None = None
    """The highest disclosure level of a job. If unset, ``noisy`` with ``privacy``, and otherwise
    ``aggregate``."""
    min_count: int | None = Field(None, ge=1)
    """Minimum number of people behind a statistic, and of samples behind a metric or a model
    update. If unset, 10. If set, it applies to each cell of a table of counts too."""
    min_samples: int | None = Field(None, ge=1)
    """Minimum number of samples to take part in a job at all, and behind each reply."""
    min_category_count: int = Field(_DEFAULTS.min_category_count, ge=1)
    """Decline a regression if one of the site's categories has fewer people
    (docs/reference/analyses.md)."""
    max_parameter_ratio: float = Field(_DEFAULTS.max_parameter_ratio, gt=0)
    """Decline a regression that has more parameters per person."""
    pooled_thresholds: bool = False
    """Allow studies that apply the thresholds only to the totals of all sites. Their organizer can
    read single records (docs/explanation/disclosure.md). No level of ``allow`` implies this."""
    privacy: PrivacyCeiling | None = None
    """Allow only jobs with differential privacy, and only up to this total
    (docs/guides/differential-privacy.md)."""
    secure_aggregation: Literal["required"] | None = None
    """``required``: send updates only with secure aggregation, which hides individual ones
    (docs/explanation/secure-aggregation.md)."""
    roster: Path | None = None
    """For secure aggregation: YAML file with the public keys of all accepted peers. If unset,
    ``fedcore site run`` accepts the partners that a steward has approved."""
    minimum_cohort: int = Field(3, ge=3)
    """For secure aggregation: minimum number of organizations in a sum."""
    members: Literal["all", "quorum"] | None = None
    """For secure aggregation: whether a sum must include all workers, or a quorum is enough. If
    unset, what the study's terms say, or else ``all`` with up to four sites."""
    clip_norm: float | None = Field(None, gt=0)
    """Clip the delta between an update and the global model to this L2 norm
    (docs/guides/outliers.md)."""
    evaluate_only: bool = False
    """Use the data only for external validation (``workers.evaluators``), and never to train."""

    @model_validator(mode="after")
    def _consistent(self) -> Self:
        if self.person in (self.columns or ()):
            raise ValueError(
                f"{self.person} identifies a person, so it cannot be among the columns"
            )
        if (
            self.person is not None
            and self.privacy is not None
            and "unit" not in self.privacy.model_fields_set
        ):
            raise ValueError(
                "a person may have several records, so set privacy.unit to patient, or to record "
                "if that is enough"
            )
        if self.privacy is not None and self.allow not in {None, "noisy"}:
            raise ValueError(
                f"a privacy budget bounds nothing with allow: {self.allow}; remove one of the two"
            )
        if self.pooled_thresholds and self.rules.disclosure == "noisy":
            raise ValueError(
                "pooledThresholds lets exact sums leave, which a privacy budget or allow: noisy "
                "forbids; remove one of the two"
            )
        return self

    @property
    def paths(self) -> tuple[Path, ...]:
        """All files and folders that belong to the dataset."""
        return tuple(filter(None, [self.path, *self.link_targets]))

    @property
    def has_column_rules(self) -> bool:
        """Whether jobs must not see some columns, or the real ids."""
        return self.person is not None or self.columns is not None

    def offers_same_columns(self, other: SiteDataset) -> bool:
        """Return whether ``person`` and ``columns`` are the same in both."""
        return (self.person, self.columns) == (other.person, other.columns)

    @property
    def needs_secure_aggregation(self) -> bool:
        """Whether the dataset requires it, or limits its members."""
        return bool(self.secure_aggregation or self.members or self.minimum_cohort > 3)

    @property
    def rules(self) -> DatasetRules:
        """The rules as a task gets them, at the highest level that is allowed."""
        level = self.allow or ("aggregate" if self.privacy is None else "noisy")
        return DatasetRules(
            self.person,
            self.columns,
            level,
            self.min_count or _DEFAULTS.min_count,
            self.min_category_count,
            self.max_parameter_ratio,
            min_cell_count=max(self.min_category_count, self.min_count or 1),
            pooled_thresholds=self.pooled_thresholds,
        )
