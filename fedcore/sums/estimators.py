"""`fedcore.fit_across_sites`: fit scikit-learn's scaler or imputer with sums across sites."""

from __future__ import annotations

import hashlib
import warnings
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import numpy as np

from fedcore._util.process.log import log_event
from fedcore.sums.calls import find_sums, sum_across_sites
from fedcore.sums.min_count import apply_min_count, list_fills
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.sums import SumThreshold

_Estimator = TypeVar("_Estimator")
_HASH_BYTES = 5
"""The hashes of millions of workers still add up within int64."""
_REMEDIES = {
    "Pipeline": "fit its steps one after the other",
    "ColumnTransformer": "fit a scaler or an imputer on the numeric columns",
    "OneHotEncoder": "pass the full lists as its categories",
    "OrdinalEncoder": "pass the full lists as its categories",
    "LabelEncoder": "fit it on the full list of classes",
}
_NOT_A_SUM = (
    "minima, medians and quantiles are no sums, so take them from a statistics job; compute "
    "anything else with fedcore.sum_across_sites"
)


class _PooledMean(NamedTuple):
    """Each has the shape (n_features,)."""

    counts: Array
    means: Array
    """NaN for a column without any value."""


def fit_across_sites(name: str, estimator: _Estimator, x: Any, *, people: Any = None) -> _Estimator:
    """Fit a scaler or an imputer to the rows of all workers that train. Alone, fit it as usual.

    This is built on `sum_across_sites`, whose rules apply. The organizer and all sites see the
    count and the mean of each column, and for a scaler its variance. A site leaves out a column
    in which fewer people than its ``minCount`` have a value. If so few differ from the column's
    common values, it counts them with one of those.

    Parameters
    ----------
    name : str
        Identifies the estimator. Use each name once.
    estimator : sklearn.preprocessing.StandardScaler or sklearn.impute.SimpleImputer
        An imputer must have the strategy ``mean``, and no indicator.
    x : array-like of shape (n_samples, n_features)
        This worker's training rows, with the same columns in the same order at all sites. Missing
        values are ignored. Each column uses two values of the job's sums, or three for a scaler.
        If the columns have names, comparing those takes two more.
    people : array-like of shape (n_samples,), optional
        The person of each row, if somebody has several. It never leaves the site. Without it, the
        site assumes that each value belongs to one of the people with the most rows in its table.

    Returns
    -------
    estimator
        The same object, fitted as scikit-learn would fit it to the pooled rows.

    Raises
    ------
    TaskRefusedError
        The estimator is of another kind, ``x`` is sparse, the sum is refused, or a column has too
        few values at every site. Also if a site needs ``people``, because its data is no table.

    References
    ----------
    Chan, Golub and LeVeque (1983), "Algorithms for computing the sample variance", for the two
    passes.

    Examples
    --------
    >>> import fedcore
    >>> from sklearn.preprocessing import StandardScaler
    >>> scaler = fedcore.fit_across_sites("scaler", StandardScaler(), [[1.0], [3.0]])
    >>> scaler.transform([[4.0]])
    array([[2.]])
    """
    model: Any = estimator
    is_imputer = _check_kind(model, x)
    if people is not None and np.shape(people) != (len(x),):
        raise TaskRefusedError("people must have one identifier for each row of x")
    sums = find_sums()
    if sums is None:
        model.fit(x)
        return estimator

    # 1. The local fit checks the input, and notes the columns. It would warn of an empty one.
    with warnings.catch_warnings(action="ignore"):
        model.fit(x)

    # 2. Mark the missing values, and withhold those that would describe too few people.
    columns = _to_columns(x)
    if is_imputer and isinstance(model.missing_values, int | float | np.number):
        columns = np.where(columns == model.missing_values, np.nan, columns)
    admitted = apply_min_count(columns, people, sums.threshold, sums.fills)
    is_withheld = (~np.isnan(columns) & (admitted != columns)).any(axis=1)

    # 3. Replace what the local fit has found.
    if hasattr(model, "feature_names_in_"):
        _compare_column_names(name, list(model.feature_names_in_))
    pooled = _pool_means(name, admitted)
    if is_imputer:
        if_empty = 0.0 if model.keep_empty_features else np.nan
        model.statistics_ = np.where(pooled.counts > 0, pooled.means, if_empty)
        sums.fills.extend(list_fills(columns, admitted, model.statistics_))
    else:
        _set_scaler(name, model, admitted, pooled)

    # 4. Say what was withheld. If no site has contributed a column, only dropping it is harmless.
    drops_empty_columns = is_imputer and not model.keep_empty_features
    unfitted = np.flatnonzero(is_withheld & (pooled.counts == 0)).tolist()
    if unfitted and not drops_empty_columns:
        raise TaskRefusedError(
            f"no site has enough values (minCount) to fit {name!r} to every column; leave out the "
            "columns that are nearly always missing, and pass people if a person has several rows",
            f"they include the columns {unfitted}, counted from 0",
        )
    withheld = np.flatnonzero(is_withheld).tolist()
    if withheld:
        why = _explain_withholding(sums.threshold, knows_people=people is not None)
        log_event("columns_withheld", at="warning", name=name, columns=withheld, why=why)
    return estimator


def _explain_withholding(threshold: SumThreshold, *, knows_people: bool) -> str:
    too_few = f"fewer than {threshold.people} people (minCount)"
    if knows_people or threshold.rows == threshold.people:
        return f"some of their values would describe {too_few}"
    return f"some of their values might describe {too_few}; pass people to count them exactly"


def _check_kind(estimator: Any, x: Any) -> bool:
    """Return whether it is an imputer. Raise `TaskRefusedError` if sums cannot fit it."""
    kind = type(estimator).__name__
    is_from_library = type(estimator).__module__.startswith("sklearn.")
    if not is_from_library or kind not in {"StandardScaler", "SimpleImputer"}:
        raise TaskRefusedError(
            f"fit_across_sites takes a StandardScaler or a SimpleImputer, but no {kind}; "
            f"{_REMEDIES.get(kind, _NOT_A_SUM)}"
        )
    if hasattr(x, "tocsr"):
        raise TaskRefusedError("fit_across_sites takes no sparse matrix; use x.toarray()")
    if kind == "StandardScaler":
        return False
    if estimator.strategy != "mean":
        raise TaskRefusedError(f"fit_across_sites imputes only with the mean; {_NOT_A_SUM}")
    if estimator.add_indicator:
        raise TaskRefusedError(
            "with add_indicator, each site would get other columns; append np.isnan(x) instead"
        )
    return True


def _to_columns(x: Any) -> Array:
    """Return float64 of shape (n_features, n_samples), whose rows NumPy adds up pairwise."""
    if hasattr(x, "iloc"):
        x = x.to_numpy(np.float64, na_value=np.nan)
    return np.ascontiguousarray(np.asarray(x, np.float64).T)


def _compare_column_names(name: str, column_names: list[str]) -> None:
    """Raise `TaskRefusedError` unless all sites have these names, in this order."""
    # A hash can confirm a guess, so it travels as a value, which masks hide.
    digest = hashlib.sha256(repr(column_names).encode()).digest()
    own_hash = int.from_bytes(digest[:_HASH_BYTES])
    total, workers = sum_across_sites(f"{name} columns", (own_hash, 1))
    # The last byte is not compared, because models of format 1 lack it.
    if (total // workers) >> 8 != own_hash >> 8:
        raise TaskRefusedError(
            f"the sites differ in the names or the order of the columns for {name!r}; select the "
            "columns with a fixed list"
        )


def _pool_means(name: str, columns: Array) -> _PooledMean:
    """Return the count and the mean of float64 columns of shape (n_features, n_samples)."""
    own_counts = (~np.isnan(columns)).sum(axis=1)
    own_totals = np.nansum(columns, axis=1)
    counts, totals = sum_across_sites(f"{name} mean", (own_counts, own_totals))
    return _PooledMean(counts, _divide(totals, counts))


def _set_scaler(name: str, scaler: Any, columns: Array, pooled: _PooledMean) -> None:
    """Give a scaler the pooled statistics of float64 columns of shape (n_features, n_samples)."""
    counts = pooled.counts.astype(np.asarray(scaler.n_samples_seen_).dtype)
    has_equal_counts = counts.min() == counts.max()
    scaler.n_samples_seen_ = counts[0] if has_equal_counts else counts
    if scaler.mean_ is not None:
        scaler.mean_ = pooled.means
    if not scaler.with_std:
        return

    # Squares of the deviations from the pooled mean stay accurate, however large that mean is.
    deviations = columns - pooled.means[:, None]
    squares = sum_across_sites(f"{name} variance", np.nansum(np.square(deviations), axis=1))
    scaler.var_ = _divide(squares, pooled.counts)

    # As in scikit-learn, a column is not scaled if rounding alone could explain its variance.
    relative_error = pooled.counts * np.finfo(np.float64).eps
    rounding_error = relative_error * scaler.var_ + (relative_error * pooled.means) ** 2
    is_constant = scaler.var_ <= rounding_error
    scaler.scale_ = np.where(is_constant, 1.0, np.sqrt(scaler.var_))


def _divide(totals: Array, counts: Array) -> Array:
    """Return ``totals / counts`` for vectors of one length, with NaN for a count of 0."""
    quotients = np.full(len(totals), np.nan)
    np.divide(totals, counts, out=quotients, where=counts > 0)
    return quotients
