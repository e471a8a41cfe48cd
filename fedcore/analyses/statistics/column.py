"""The pooled statistics of one column of a `fedcore.analyses.statistics.schema.Schema`."""

from __future__ import annotations

from typing import Literal

from pydantic import BaseModel, ConfigDict


class Bounds(BaseModel):
    """The lowest and highest possible values among the records of all sites that have enough people
    to reveal their size.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    count: tuple[int, int]
    missing: tuple[int, int]
    categories: dict[str, tuple[int, int]] = {}
    """The empty name stands for all categories that are not listed."""
    mean: tuple[float, float] | None = None
    """Only if the mean and deviation are those of zeros and ones. It assumes that the omitted
    values are 0 or 1 too."""


class Column(BaseModel):
    """Statistics of a column, pooled over the sites that describe it."""

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True)

    kind: Literal["number", "date", "category", "text", "suppressed", "mixed"]
    """Dates are in seconds since 1970. Text columns have only counts. ``mixed`` means that the
    sites disagree; see ``sites``."""
    count: int
    """Number of values."""
    missing: int
    """Number of missing values, at the sites that describe the column."""
    sites: tuple[str | None, ...]
    """Kind in each table or job that was combined; None where the column is absent."""
    absent: int = 0
    """Number of sites that do not have the column."""
    suppressed: int = 0
    """Number of sites that suppress the column to protect individuals."""
    mismatched: int = 0
    """Number of sites at which the column is not of the kind that the job declares."""
    means: tuple[float | None, ...] = ()
    """Mean in each table or job. Very different means may indicate different units."""
    mean: float | None = None
    """Mean of the values of all sites."""
    std: float | None = None
    """Population standard deviation across all sites."""
    quantiles: dict[float, float] = {}
    """Estimated from group means; see `fedcore.analyses.statistics.summary`. Empty if they would be
    inaccurate."""
    categories: dict[str, int] = {}
    """Number of records per category. Rare categories are merged under the empty name."""
    bounds: Bounds | None = None
    """Where the true counts lie, if sites have left out or merged records."""
    caveat: str = ""
    """How the statistics differ from those of the pooled records, if they do."""
