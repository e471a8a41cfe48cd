"""`fedcore.fit_across_sites`: fit scikit-learn's scaler or imputer with sums across sites."""

from __future__ import annotations

import hashlib
import warnings
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import numpy as np

from fedcore._util.process.log import log_event
from fedcore.sums.calls import find_sums, sum_across_sites
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.sums import WithheldColumn

if TYPE_CHECKING:
    from collections.abc import Sequence

    from fedcore.aggregation.tensors.weights_file import Array
    from fedcore.tasks.sums import Sums

_Estimator = TypeVar("_Estimator")
_FLOAT32_ERROR = float(np.finfo(np.float32).eps)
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


def fit_across_sites(name: str, estimator: _Estimator, x: Any) -> _Estimator:
    """Fit a scaler or an imputer to the rows of all workers that train. Alone, fit it as usual.

    This is built on `sum_across_sites`, whose rules apply. The organizer and all sites see the
    count and the mean of each column, and for a scaler its variance. A site contributes nothing
    for a column in which it has fewer values than its ``minCount``. A scaler treats those values as
    missing even after such an imputer has filled the column. It recognizes them by their values, so
    it does include one that you have changed in between, for example by clipping.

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

    Returns
    -------
    estimator
        The same object, fitted as scikit-learn would fit it to the pooled rows.

    Raises
    ------
    TaskRefusedError
        The estimator is of another kind, ``x`` is sparse, the sum is refused, or a column has too
        few values at every site.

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
    sums = find_sums()
    if sums is None:
        model.fit(x)
        return estimator

    # 1. The local fit checks the input, and notes the columns. It would warn of an empty one.
    with warnings.catch_warnings(action="ignore"):
        model.fit(x)
    if hasattr(model, "feature_names_in_"):
        _compare_column_names(name, list(model.feature_names_in_))

    # 2. Set aside the values that are missing, and the columns with too few others.
    columns = _to_columns(x)
    is_present = ~np.isnan(columns)
    if is_imputer and isinstance(model.missing_values, int | float | np.number):
        is_present &= columns != model.missing_values
    columns, has_hidden_values = _hide_values_among_fills(columns, is_present, sums)
    own_counts = is_present.sum(axis=1)
    is_withheld = (own_counts > 0) & (own_counts < sums.min_count)
    is_contributed = is_present & ~is_withheld[:, None]

    # 3. Replace what the local fit has found.
    pooled = _pool_means(name, columns, is_contributed)
    if is_imputer:
        if_empty = 0.0 if model.keep_empty_features else np.nan
        model.statistics_ = np.where(pooled.counts > 0, pooled.means, if_empty)
        for index in np.flatnonzero(is_withheld):
            values = columns[index, is_present[index]]
            sums.withheld.append(WithheldColumn(tuple(values), model.statistics_[index]))
    else:
        _set_scaler(name, model, columns, is_contributed, pooled)

    # 4. Say what was withheld. If no site has contributed a column, only dropping it is harmless.
    drops_empty_columns = is_imputer and not model.keep_empty_features
    unfitted = np.flatnonzero(is_withheld & (pooled.counts == 0)).tolist()
    if unfitted and not drops_empty_columns:
        raise TaskRefusedError(
            f"no site has enough values (minCount) to fit {name!r} to every column; leave out the "
            "columns that are nearly always missing",
            f"they include the columns {unfitted}, counted from 0",
        )
    withheld = np.flatnonzero(is_withheld | has_hidden_values).tolist()
    if withheld:
        why = f"they have fewer than {sums.min_count} values (minCount)"
        log_event("columns_withheld", at="warning", name=name, columns=withheld, why=why)
    return estimator


def _hide_values_among_fills(columns: Array, is_present: Array, sums: Sums) -> tuple[Array, Array]:
    """Return the columns as if the values that an imputer has withheld had been missing.

    After the imputation, such a column looks full, and its sum would reveal those few values. The
    arrays are (n_features, n_samples). A second result says which columns have changed.
    """
    has_changed = np.zeros(len(columns), bool)
    for withheld in sums.withheld:
        is_fill = _is_among(columns, [withheld.fill])
        is_other = is_present & ~is_fill
        # Rows and columns may have moved since, so recognize the column by what is in it.
        has_few_others = is_other.sum(axis=1) < sums.min_count
        may_be_imputed = is_fill.any(axis=1) & has_few_others
        is_hidden = may_be_imputed[:, None] & is_other & _is_among(columns, withheld.values)
        columns = np.where(is_hidden, withheld.fill, columns)
        has_changed |= is_hidden.any(axis=1)
    return columns, has_changed


def _is_among(array: Array, values: Sequence[float]) -> Array:
    """Return which entries equal one of a few values, even after a conversion to float32."""
    is_found = np.zeros(array.shape, bool)
    for value in values:
        is_found |= np.isclose(array, value, rtol=_FLOAT32_ERROR, atol=0)
    return is_found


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
    if total != workers * own_hash:
        raise TaskRefusedError(
            f"the sites differ in the names or the order of the columns for {name!r}; select the "
            "columns with a fixed list"
        )


def _pool_means(name: str, columns: Array, is_present: Array) -> _PooledMean:
    """Return the count and the mean of each column. Both arrays are (n_features, n_samples)."""
    own_counts = is_present.sum(axis=1)
    own_totals = np.where(is_present, columns, 0).sum(axis=1)
    counts, totals = sum_across_sites(f"{name} mean", (own_counts, own_totals))
    return _PooledMean(counts, _divide(totals, counts))


def _set_scaler(
    name: str, scaler: Any, columns: Array, is_present: Array, pooled: _PooledMean
) -> None:
    """Give a scaler the pooled statistics. Both arrays are (n_features, n_samples)."""
    counts = pooled.counts.astype(np.asarray(scaler.n_samples_seen_).dtype)
    has_equal_counts = counts.min() == counts.max()
    scaler.n_samples_seen_ = counts[0] if has_equal_counts else counts
    if scaler.mean_ is not None:
        scaler.mean_ = pooled.means
    if not scaler.with_std:
        return

    # Squares of the deviations from the pooled mean stay accurate, however large that mean is.
    deviations = np.where(is_present, columns - pooled.means[:, None], 0)
    squares = sum_across_sites(f"{name} variance", np.square(deviations).sum(axis=1))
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
