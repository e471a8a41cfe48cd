"""Count how follow-up ends in agreed time bins, by group and by cause."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.base.analysis import Analysis, site_sum
from fedcore_studies.analyses.regression.formula import ModelFormula, columns_of, read_formula
from fedcore_studies.analyses.regression.model_frame import TIME_TOLERANCE, ModelFrame
from fedcore_studies.analyses.regression.selection import list_warnings, select_frame

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.regression.blocks import Floats

_MAX_BINS = 5000


class BinnedFollowUp(Analysis):
    """The sites' side of the analyses that estimate curves from ``Surv(time, status) ~ group``."""

    leaves = (
        "The numbers of events of each kind and of people at risk in each time bin, "
        "which may be 1. No "
        "threshold applies to them, and secure aggregation hides only the site, not the record."
    )

    has_competing_risks = False

    def configure(self, parameters: ParameterReader) -> None:
        """Read the formula, the bins and the confidence level."""
        self.formula = read_formula(
            parameters, self.schema, _check_formula, has_competing_risks=self.has_competing_risks
        )
        self.columns = columns_of(self.formula.inputs())
        self.possible_warnings = list_warnings(self.formula)
        self.ends = read_bin_ends(parameters)
        self.confidence = parameters.number("confidence", 0.95, above=0, below=1)
        assert self.formula.time is not None
        self.time_label = self.codebook.label(self.formula.time.name)
        self.kinds = self.formula.outcome.categories[1:] or ("event",)
        self.groups = ["All"]
        if self.formula.predictors:
            [variable] = self.formula.predictors
            label = self.codebook.label(variable.name)
            self.groups = [f"{label}: {category}" for category in variable.categories]

    def prepare(self, rows: SiteRows) -> ModelFrame:
        """Return the times, events and groups of the complete rows in the subset."""
        return select_frame(rows, self.formula, "curves")

    def _no_counts(self) -> Weights:
        return empty_bins(self.ends, len(self.groups), len(self.kinds))

    @site_sum(zeros=_no_counts)
    def survival_counts(self, frame: ModelFrame) -> Weights:
        """Count each group's rows in each bin, with the shapes and dtypes of `empty_bins`."""
        counts = self._no_counts()
        group = frame.predictors[0] if frame.predictors else np.zeros(len(frame.rows), int)
        count_in_bins(counts, self.ends, frame.time, frame.outcome.astype(int), group)
        return counts

    def describe_follow_up(self) -> str:
        """Return the sentences of Methods about the bins and the subset."""
        text = (
            f"The time ({self.time_label}) was rounded up to multiples of {self.ends[1]:g} and "
            f"censored at {self.ends[-1]:g}."
        )
        if self.formula.subset:
            text += f" The analysis was restricted to {self.formula.subset.name}."
        return text

    def list_caveats(self) -> list[str]:
        """Return the warnings that follow from the account."""
        if self.account.people == self.account.used:
            return []
        return ["people have several rows, and each counts as a person; choose one with subset"]


def _check_formula(formula: ModelFormula) -> None:
    if formula.time is None:
        raise ValueError("curves need Surv(time, event) on the left")
    if formula.start:
        raise ValueError("curves do not support late entry; only a cox model can have a start")
    if formula.placeholders not in {"1", "v0"} or formula.offsets or formula.strata:
        raise ValueError("curves need one variable for the groups, or 1 for a single curve")
    for variable in formula.predictors:
        variable.require_categories()
        if variable.reference:
            raise ValueError("curves have no reference; the codebook orders the groups")


def read_bin_ends(parameters: ParameterReader) -> Floats:
    """Return the ends of the bins as float64 of shape (bins,). The first has only the time 0."""
    for name in ("binWidth", "maxTime"):
        if not parameters.text(name, ""):
            allowed = "a number above 0, in the unit of the time"
            raise InvalidParameterError(name, "", allowed, "curves need it")
    width = parameters.number("binWidth", 0, above=0)
    end = parameters.number("maxTime", 0, above=0)
    if end / width > _MAX_BINS:
        allowed = f"at least {end / _MAX_BINS:g}, which gives {_MAX_BINS} bins"
        raise InvalidParameterError("binWidth", f"{width:g}", allowed)
    bins = max(1, math.ceil(end / width - 1e-9))
    # Rounded, so that the third bin of width 0.3 includes the time 0.9.
    return np.array([float(f"{width * number:.12g}") for number in range(bins)] + [end])


def empty_bins(ends: Floats, groups: int, causes: int = 1) -> Weights:
    """Return int64 zeros for `count_in_bins`.

    ``exits`` has the shape (1 + causes, groups, bins), with the censored rows first. ``last_end``
    has the shape (groups, bins), and counts each row at the last end of a bin that it reaches.
    """
    shape = (groups, len(ends))
    return {
        "exits": np.zeros((1 + causes, *shape), np.int64),
        "last_end": np.zeros(shape, np.int64),
    }


def count_in_bins(
    counts: Weights, ends: Floats, time: Floats, cause: NDArray[Any], group: NDArray[Any]
) -> None:
    """Add rows to `empty_bins`. ``cause``, which is 0 if censored, is integer of shape (rows,)."""
    limits = ends * (1 + TIME_TOLERANCE)
    observed_cause = np.where(time <= limits[-1], cause, 0)
    np.add.at(counts["exits"], (observed_cause, group, np.searchsorted(limits[:-1], time)), 1)

    # The exits do not show who leaves exactly at the end of a bin, or after the last one.
    ends_reached = np.searchsorted(ends * (1 - TIME_TOLERANCE), time, side="right")
    np.add.at(counts["last_end"], (group, ends_reached - 1), 1)


def count_remaining(counts: NDArray[Any]) -> NDArray[Any]:
    """Add the later bins to each bin of int64 of shape (groups, bins)."""
    return np.cumsum(counts[:, ::-1], axis=1)[:, ::-1]
