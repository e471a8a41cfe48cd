"""The 95% confidence interval of a metric, or the reason why it has none.

Methods and reasons are fixed words, because they leave sites.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, FiniteFloat

IntervalMethod: TypeAlias = Literal[
    "DeLong",
    "Wilson",
    "Wald",
    "logit",
    "Student's t",
    "delta method",
    "paired bootstrap",
    "by patient",
]


class ConfidenceInterval(BaseModel):
    """A two-sided 95% confidence interval, in the unit of its metric."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    low: FiniteFloat
    high: FiniteFloat
    method: IntervalMethod

    @property
    def assumes_independent_rows(self) -> bool:
        """Whether it is too narrow if a person has several rows."""
        return self.method != "by patient"


class NoInterval(StrEnum):
    """Why a value has no valid interval."""

    NOISY = "noise of differential privacy"
    MEAN_OF_SITES = "mean of sites"
    DEPENDENT = "several values per person or sample"
    ONLY_VALUE = "only the value is known"
    TOO_FEW = "too few samples, or no variation"
    MACRO_AVERAGE = "macro average"
    BIASED = "biased estimate"
    UNPAIRED = "no paired predictions"


Uncertainty: TypeAlias = ConfidenceInterval | NoInterval


class ClassResult(BaseModel):
    """The value of a pooled metric for one class, such as the Dice score of the liver."""

    model_config = ConfigDict(frozen=True, defer_build=True)

    name: str
    patients: int
    """The people who have the class. Rows count as people if the metric was told no patients."""
    value: FiniteFloat | None
    """None if no case has the class, or only with infinite values."""
    interval: Uncertainty = NoInterval.ONLY_VALUE
    infinite: int = 0
    """Cases whose value is infinite, and which ``value`` leaves out."""
    columns: dict[str, int | FiniteFloat] = {}
    """Further numbers by their heading, such as ``cases``."""
    partial: bool = False
    """Whether cases may be missing, because a site's ``minCount`` applied to the class."""
