"""Partition one dataset among the workers, for demos and experiments.

Each worker computes its own partition from (index, replicas, seed). The random numbers come from
`numpy.random.RandomState`, whose stream is the same in every version of numpy: the workers of a job
may have different ones, and the stream of `default_rng` may change.

- ``random``: Each worker samples its own subset. Subsets overlap, and have between 0.5 and 1.5
  times the size of an equal split.
- ``iid``: Disjoint random subsets of equal size.
- ``dirichlet(ALPHA)``: Disjoint subsets with different class proportions, sampled from
  Dirichlet(ALPHA) for each class. A small ALPHA gives each worker few classes, a large one nearly
  iid data: Li, Diao, Chen and He, Federated Learning on Non-IID Data Silos, ICDE 2022,
  arXiv:2102.02079, section IV, distribution-based label imbalance.
- ``shards(K)``: The samples are sorted by class and cut into K shards of equal size per worker, and
  each worker gets K shards at random. It then has about K classes: McMahan et al.,
  Communication-Efficient Learning of Deep Networks from Decentralized Data, AISTATS 2017,
  arXiv:1602.05629, section 3, where K is 2.

`partition_by_column` follows a grouping that the data already has, such as the hospital or the
author.
"""

from __future__ import annotations

import heapq
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedcore._util.text import count
from fedcore.tasks.errors import InvalidParameterError, TaskSetupError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import ArrayLike

Indices = NDArray[np.int64]

# The second component of the seed, which gives each step its own random stream.
_SELECTION_STREAM = 1
_RANDOM_STREAM = 2
_DIRICHLET_STREAM = 3
_SHARDS_STREAM = 4

_MIN_DIRICHLET_SAMPLES = 10
"""Minimum number of samples per worker, if the dataset is large enough. An update from fewer
samples would be mostly noise."""


@dataclass(frozen=True, slots=True)
class Partition:
    """A scheme that divides one dataset among the workers.

    Create it with `parse_partition`, which explains the kinds.

    Attributes
    ----------
    kind : {"random", "iid", "dirichlet", "shards"}
        The scheme.
    alpha : float, default 0.0
        For ``dirichlet``: the concentration, above 0.
    shards : int, default 0
        For ``shards``: the number of shards per worker.
    """

    kind: str
    alpha: float = 0.0
    shards: int = 0

    def check(self, *, samples: int, replicas: int) -> None:
        """Check that there are enough samples for the shards.

        Parameters
        ----------
        samples : int
            Number of samples that the job uses.
        replicas : int
            Number of workers.

        Raises
        ------
        InvalidParameterError
            There are fewer samples than shards.
        """
        if self.shards * replicas > samples:
            problem = (
                f"{count(samples, 'sample')} cannot be cut into {count(self.shards, 'shard')} for "
                f"each of {count(replicas, 'worker')}"
            )
            raise InvalidParameterError(
                "partition",
                f"shards({self.shards})",
                f"shards(K) with K up to {samples // replicas}",
                problem,
            )

    def share(
        self, labels: NDArray[Any], *, samples: int, index: int, replicas: int, seed: int
    ) -> Indices:
        """Select one worker's samples.

        Parameters
        ----------
        labels : ndarray of shape (n,)
            Integer class label of each sample in the dataset.
        samples : int
            How many of the n samples the job uses, from ``replicas`` to n. The selection depends
            only on ``seed``.
        index : int
            The worker, 0 to ``replicas - 1``.
        replicas : int
            Number of workers.
        seed : int
            ``spec.seed``.

        Returns
        -------
        ndarray of shape (k,), int64
            Indices into ``labels``, in ascending order.

        Raises
        ------
        ValueError
            ``index`` or ``samples`` is out of range.
        InvalidParameterError
            There are fewer samples than shards.
        """
        if not 0 <= index < replicas <= samples <= len(labels):
            raise ValueError(
                f"cannot give worker {index} of {replicas} a share of {samples} samples from "
                f"{len(labels)}"
            )
        self.check(samples=samples, replicas=replicas)
        # The labels are passed as bytes, because `_divide` caches its result by its arguments.
        shares = _divide(self, labels.tobytes(), labels.dtype.str, samples, replicas, seed)
        if self.kind != "random":
            return np.sort(shares[index])

        # For "random", the only share is a pool of all selected samples. Each worker draws its own
        # subset from it, of 0.5 to 1.5 times the size of an equal split.
        [pool] = shares
        generator = np.random.RandomState([seed, _RANDOM_STREAM, index])
        size = round(samples / replicas * generator.uniform(0.5, 1.5))
        size = min(max(size, 1), samples)
        return np.sort(generator.permutation(pool)[:size])


def parse_partition(text: str) -> Partition:
    """Create a partitioning scheme from the value of a task parameter ``partition``.

    Parameters
    ----------
    text : str
        One of the following.

        - ``iid``: disjoint random subsets of equal size.
        - ``random``: overlapping random subsets, of 0.5 to 1.5 times that size.
        - ``dirichlet(ALPHA)``: disjoint subsets with different class proportions. A small ALPHA
          gives each worker few classes.
        - ``shards(K)``: disjoint subsets with about K classes each.

    Returns
    -------
    Partition
        The scheme.

    Raises
    ------
    InvalidParameterError
        The text is none of these, or ALPHA or the whole number K is not above 0.

    Examples
    --------
    >>> from fedcore.tasks import parse_partition
    >>> import numpy as np
    >>> labels = np.array([0, 1, 0, 1, 0, 1])
    >>> rows = parse_partition("shards(1)").share(labels, samples=6, index=0, replicas=2, seed=0)
    >>> len(rows), len(set(labels[rows]))
    (3, 1)
    """
    if text in {"random", "iid"}:
        return Partition(text)

    shards = re.fullmatch(r"shards\(\s*([1-9][0-9]{0,8})\s*\)", text)
    if shards:
        return Partition("shards", shards=int(shards[1]))

    dirichlet = re.fullmatch(r"dirichlet\(\s*([0-9.eE+-]+)\s*\)", text)
    if dirichlet:
        try:
            alpha = float(dirichlet[1])
        except ValueError:
            pass  # a text such as "1.2.3", which is refused below
        else:
            if 0 < alpha < float("inf"):
                return Partition("dirichlet", alpha)

    allowed = (
        "random | iid | dirichlet(ALPHA) | shards(K) with ALPHA and K above 0, such as "
        "dirichlet(0.5) or shards(2)"
    )
    raise InvalidParameterError("partition", text, allowed)


def partition_by_column(column: ArrayLike, replicas: int) -> list[Indices]:
    """Partition the rows of a table so that rows with the same value in a column stay together.

    With one worker for each distinct value, worker i gets the i-th value in sorted order. With
    fewer workers, the values are grouped: each goes to the worker with the fewest rows so far,
    starting with the most frequent value. No random numbers are used.

    Parameters
    ----------
    column : array-like of shape (n,)
        Value of each row, such as integers or strings.
    replicas : int
        Number of workers, at most the number of distinct values.

    Returns
    -------
    list of ndarray
        Each worker's row indices in ascending order, as an int64 array of shape (k,).

    Raises
    ------
    TaskSetupError
        A value is missing (None, NaN or an empty string), the values cannot be sorted, or there are
        more workers than distinct values.

    Examples
    --------
    >>> from fedcore.tasks import partition_by_column
    >>> cities = ["Oslo", "Bern", "Oslo", "Graz"]
    >>> [rows.tolist() for rows in partition_by_column(cities, replicas=3)]
    [[1], [3], [0, 2]]
    """
    groups = _group_rows(column)
    if not 1 <= replicas <= len(groups):
        raise TaskSetupError(
            f"cannot divide a column with {count(len(groups), 'distinct value')} among {replicas} "
            "workers; use at most one worker per value"
        )
    if replicas == len(groups):
        return [np.array(group, dtype=np.int64) for group in groups]

    # The first item of the heap is the worker with the fewest rows.
    shares: list[list[int]] = [[] for _ in range(replicas)]
    heap = [(0, worker) for worker in range(replicas)]
    for group in sorted(groups, key=len, reverse=True):
        size, worker = heap[0]
        shares[worker] += group
        heapq.heapreplace(heap, (size + len(group), worker))
    return [np.array(sorted(share), dtype=np.int64) for share in shares]


def _group_rows(column: ArrayLike) -> list[list[int]]:
    """Return the rows of each distinct value of a column, in the sorted order of the values."""
    # Without the dtype object, NaN among strings would become the string "nan".
    values = np.asarray(column, dtype=object)
    if values.ndim != 1:
        raise TaskSetupError(
            f"the column to partition by must have the shape (n,), not {values.shape}"
        )
    missing = [row for row, value in enumerate(values) if _is_missing(value)]
    if missing:
        raise TaskSetupError(
            "the column to partition by has missing values; drop those rows, or fill in a value",
            f"{len(missing)} of {len(values)} rows, first at index {missing[0]}",
        )

    rows_by_value: dict[Any, list[int]] = {}
    try:
        for row, value in enumerate(values):
            rows_by_value.setdefault(value, []).append(row)
        return [rows_by_value[value] for value in sorted(rows_by_value)]
    except TypeError as error:  # the values cannot be hashed or compared
        raise TaskSetupError(
            "the column to partition by must contain only numbers or only strings", str(error)
        ) from None


def _is_missing(value: Any) -> bool:
    try:
        return value is None or bool(value != value) or value == ""  # noqa: PLR0124 - true for NaN and NaT
    except TypeError:  # pandas.NA has no truth value
        return True


def evaluation_share(samples: int, *, index: int, replicas: int) -> Indices:
    """Select one worker's part of a test set. The parts are disjoint and cover the whole set.

    Parameters
    ----------
    samples : int
        Size of the test set.
    index : int
        The worker, 0 to ``replicas - 1``.
    replicas : int
        Number of workers.

    Returns
    -------
    ndarray of shape (k,), int64
        Indices in ascending order.

    Examples
    --------
    >>> from fedcore.tasks import evaluation_share
    >>> evaluation_share(10, index=1, replicas=4).tolist()
    [1, 5, 9]
    """
    return np.arange(index, samples, replicas, dtype=np.int64)


@lru_cache(maxsize=1)
def _divide(
    partition: Partition, label_bytes: bytes, dtype: str, samples: int, replicas: int, seed: int
) -> Sequence[Indices]:
    """Return every worker's share, or one common pool if the shares overlap.

    The result is cached, because a process may simulate many clients. The labels come as bytes,
    because an array cannot be a key of the cache.
    """
    labels = np.frombuffer(label_bytes, dtype)
    shuffled = np.random.RandomState([seed, _SELECTION_STREAM]).permutation(len(labels))
    selected = shuffled[:samples].astype(np.int64)
    if partition.kind == "random":
        return [selected]
    if partition.kind == "iid":
        return np.array_split(selected, replicas)
    if partition.kind == "shards":
        return _shard_shares(selected, labels[selected], partition.shards, replicas, seed)
    return _dirichlet_shares(selected, labels[selected], partition.alpha, replicas, seed)


def _shard_shares(
    selected: Indices, labels: NDArray[Any], shards_per_worker: int, replicas: int, seed: int
) -> list[Indices]:
    """Sort the samples by their labels, cut them into shards, and deal those out at random."""
    by_label = selected[np.argsort(labels, kind="stable")]
    shards = np.array_split(by_label, shards_per_worker * replicas)
    order = np.random.RandomState([seed, _SHARDS_STREAM]).permutation(len(shards))
    shuffled = [shards[number] for number in order]
    starts = range(0, len(shuffled), shards_per_worker)
    return [np.concatenate(shuffled[start : start + shards_per_worker]) for start in starts]


def _dirichlet_shares(
    selected: Indices, labels: NDArray[Any], alpha: float, replicas: int, seed: int
) -> list[Indices]:
    """Divide the samples of each class among the workers, in proportions drawn at random.

    ``selected`` has the indices of the samples and ``labels`` their classes, both of shape (n,).
    """
    generator = np.random.RandomState([seed, _DIRICHLET_STREAM])
    shares: list[list[int]] = [[] for _ in range(replicas)]
    for label in np.unique(labels):
        members = selected[labels == label]
        proportions = generator.dirichlet(np.full(replicas, alpha))
        # With a tiny alpha all gamma draws underflow to 0: one worker gets the whole class.
        if not np.isfinite(proportions).all():
            proportions = np.zeros(replicas)
            proportions[generator.randint(replicas)] = 1.0
        # The positions in `members` at which one worker's part ends and the next one's begins.
        cuts = np.rint(np.cumsum(proportions)[:-1] * len(members)).astype(np.int64)
        for share, part in zip(shares, np.split(members, cuts), strict=True):
            share.extend(part.tolist())

    # Fill up the shares that are too small, from whichever is the largest.
    minimum = min(_MIN_DIRICHLET_SAMPLES, len(selected) // replicas)
    for share in shares:
        while len(share) < minimum:
            largest = max(shares, key=len)
            share.append(largest.pop())
    return [np.array(share, dtype=np.int64) for share in shares]
