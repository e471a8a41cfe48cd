"""The disclosure thresholds and allowed columns that a site sets for a dataset, with defaults."""

from __future__ import annotations

import math
from collections.abc import Mapping  # noqa: TC003 - as below
from dataclasses import dataclass, field
from pathlib import Path  # noqa: TC003 - users may read the type hints of this interface at run time

from fedcore.protocol.disclosure import Level  # noqa: TC001 - as above


@dataclass(frozen=True, slots=True)
class DatasetRules:
    """The rules that a site has set for the dataset of a job.

    Built-in analyses enforce them; other tasks should follow them.

    Attributes
    ----------
    person : str or None
        Column that identifies a person. Thresholds count its distinct values, and it is never sent.
        None if each row is one person.
    columns : tuple of str, or None
        Columns that may be used. None allows all but ``person``.
    disclosure : {"noisy", "aggregate", "detailed"}
        The level at which the site has admitted this job.
    min_count : int
        Minimum number of people behind a statistic.
    min_category_count : int
        Minimum number of people in each category of a regression. This default and the next are
        those of DataSHIELD.
    max_parameter_ratio : float
        Maximum number of parameters of a regression per person.
    secret_file : Path or None
        File with the key that hides who is held out, and the checksum of the rows, from the
        organizer. It is created on first use. None if the worker has no ``--site-dir``. Code from a
        hub never gets the dataset's key, only one that belongs to its job.
    holdout_draws : mapping of int to mapping of str to float, or None
        For code from a hub: by seed and person, the number between 0 and 1 that the worker has
        derived from the dataset's key. A person is held out if it is below the validation fraction.
    min_cell_count : int
        Minimum number of people in a cell of a table of counts. It is ``min_category_count``, or
        ``min_count`` if the site has set that itself and it is higher.
    pooled_thresholds : bool
        Whether a built-in analysis may apply the thresholds only to the totals of all sites.
    """

    person: str | None = None
    columns: tuple[str, ...] | None = None
    disclosure: Level = "aggregate"
    min_count: int = 10
    min_category_count: int = 3
    max_parameter_ratio: float = 0.33
    secret_file: Path | None = None
    holdout_draws: Mapping[int, Mapping[str, float]] | None = field(
        default=None, repr=False, hash=False, kw_only=True
    )
    min_cell_count: int = 3
    pooled_thresholds: bool = False

    @property
    def has_thresholds(self) -> bool:
        """Whether any threshold can decline a request. This is true of every site's policy."""
        needed = max(self.min_count, self.min_category_count, self.min_cell_count)
        return needed > 1 or math.isfinite(self.max_parameter_ratio)
