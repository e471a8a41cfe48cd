"""The task parameters of boosting, which the sites approve and both sides read."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Self, cast

from fedcore.analyses.tables.categories import TREATMENTS, Treatment
from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.job_disclosure_level import Disclosure
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from collections.abc import Mapping

MAX_DEPTH = 12
_HISTOGRAMS = (
    "boosting reveals every category, and histograms whose bins may hold a single record. No "
    "threshold applies, and secure aggregation hides only the site, not the record"
)


@dataclass(frozen=True, slots=True)
class BoostingOptions:
    """Everything that decides what a site reveals. docs/reference/analyses.md describes each
    parameter.
    """

    target: str
    objective: str
    features: tuple[str, ...]
    categorical: tuple[str, ...]
    max_depth: int
    max_bins: int
    validation_fraction: float
    unknown_categories: Treatment

    @classmethod
    def parse(cls, values: Mapping[str, str]) -> Self:
        """Read ``spec.task.parameters``, or raise `InvalidParameterError`."""
        parameters = Parameters(values)
        parameters.text("table", "")  # read by `site_table`
        options = cls(
            target=parameters.text("target", "").strip(),
            objective=parameters.text("objective", ""),
            features=_split(parameters.text("features", "")),
            categorical=_split(parameters.text("categorical", "")),
            max_depth=parameters.integer("maxDepth", 6, at_least=1, at_most=MAX_DEPTH),
            max_bins=parameters.integer("maxBins", 256, at_least=2, at_most=1024),
            validation_fraction=parameters.number("validationFraction", 0.0, at_least=0, below=1),
            unknown_categories=cast(
                "Treatment", parameters.choice("unknownCategories", "error", TREATMENTS)
            ),
        )
        parameters.finish()
        parameters.choice("objective", "", ("regression", "binary", "multiclass"))
        features = set(options.features)
        if not options.target:
            raise InvalidParameterError("target", "", "the name of the column to predict")
        if not features or options.target in features or len(features) < len(options.features):
            raise InvalidParameterError(
                "features",
                values.get("features", ""),
                "distinct columns, separated by commas, without the target",
            )
        if not features.issuperset(options.categorical):
            raise InvalidParameterError(
                "categorical",
                values["categorical"],
                "columns that are also in features, separated by commas",
            )
        return options

    @property
    def disclosure(self) -> Disclosure:
        """What the job reveals about a site's records."""
        return Disclosure("detailed", (*self.features, self.target), _HISTOGRAMS)

    @property
    def numeric(self) -> list[str]:
        """The features that are numbers."""
        return [name for name in self.features if name not in self.categorical]

    @property
    def named(self) -> list[str]:
        """The columns whose values are names: categorical features, and the target of
        a classifier.
        """
        return [name for name in self.features if name in self.categorical] + [self.target] * (
            self.objective != "regression"
        )


def _split(text: str) -> tuple[str, ...]:
    return tuple(name.strip() for name in text.split(",") if name.strip())
