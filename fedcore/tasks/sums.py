"""Where a task gets the totals of `fedcore.sum_across_sites` from."""

from __future__ import annotations

from collections.abc import Callable  # noqa: TC003 - users may read the type hints of `Context` at run time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, NoReturn, TypeAlias

import numpy as np

from fedcore.aggregation.tensors.weights_file import Array
from fedcore.protocol.sums import (
    LARGEST_VALUE,
    MAX_NAME_CHARS,
    MAX_PARTS,
    MAX_SUMS,
    MAX_VALUES,
    SumLayout,
    SumPart,
)
from fedcore.tasks.errors import TaskRefusedError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from fedcore.protocol.sums import Total
    from fedcore.tasks.task import Weights

Parts: TypeAlias = list[Array]
"""The values or the totals of one sum: int64 or float64 arrays."""
_INT64 = range(-(2**63), 2**63)


def own_values(name: str, arrays: Parts) -> Parts:
    """Return int64 or float64 arrays as the total of a site that is alone."""
    describe_sum(name, arrays)
    return arrays


def refuse_in_simulation(name: str, _arrays: Parts) -> NoReturn:
    """Refuse the sum: simulated clients are created one after the other."""
    raise TaskRefusedError(
        f"simulated clients cannot make the sum {name!r}; compute it from the whole dataset, or "
        "remove spec.simulation"
    )


class SumThreshold(NamedTuple):
    """A site's ``minCount``, as `fedcore.fit_across_sites` applies it; by default, none."""

    people: int = 0
    """The fewest people that a site's part of a total may describe."""
    rows: int | None = 0
    """The fewest rows that are sure to belong to so many people; None if that is unknown."""


@dataclass(frozen=True, slots=True)
class Sums:
    """A task's access to the sums of its job. By default, each total is the task's own value."""

    add_up: Callable[[str, Parts], Parts] = own_values
    """Takes a name and int64 or float64 arrays, and returns their totals."""
    threshold: SumThreshold = field(default_factory=SumThreshold)
    names: set[str] = field(default_factory=set)
    """Those that the task has used."""
    fills: list[float] = field(default_factory=list)
    """The values that its imputers put in place of missing ones."""


def describe_sum(name: str, arrays: Parts) -> SumLayout:
    """Return the layout of int64 or float64 arrays.

    Raise `TaskRefusedError` unless they can be summed. Its message does not depend on the values.
    """
    if not 0 < len(name) <= MAX_NAME_CHARS or not name.isprintable():
        raise TaskRefusedError(f"the name of a sum must have 1 to {MAX_NAME_CHARS} characters")
    if not 0 < len(arrays) <= MAX_PARTS:
        raise TaskRefusedError(f"the tuple of the sum {name!r} must have 1 to {MAX_PARTS} arrays")
    check_allowance([sum(array.size for array in arrays)], MAX_VALUES)

    parts = []
    for array in arrays:
        if array.dtype not in (np.int64, np.float64) or max(array.shape, default=0) > MAX_VALUES:
            raise TaskRefusedError(f"the sum {name!r} must consist of real numbers")
        if not (np.abs(array) < LARGEST_VALUE).all():
            raise TaskRefusedError(
                f"the sum {name!r} has a value that is NaN, infinite or above {LARGEST_VALUE:.0e}; "
                "leave out missing values, as np.nansum does, and count the others separately"
            )
        parts.append(SumPart(shape=array.shape))
    return SumLayout(name=name, parts=tuple(parts))


def check_allowance(sizes: Collection[int], allowed_values: int) -> None:
    """Raise `TaskRefusedError` if sums with so many values each are more than a job may make."""
    if not allowed_values:
        raise TaskRefusedError("the study allows no sums across sites; set study.sums")
    if len(sizes) > MAX_SUMS:
        raise TaskRefusedError(f"a job may make at most {MAX_SUMS} sums; put several into a tuple")
    if sum(sizes) > allowed_values:
        remedy = "raise study.sums" if allowed_values < MAX_VALUES else "sum fewer columns"
        raise TaskRefusedError(
            f"the sums across sites may have at most {allowed_values} values in all; {remedy}",
            f"they have {sum(sizes)}",
        )


def look_up(totals: Mapping[str, Total], name: str, arrays: Parts) -> Parts:
    """Return a stored total with the shapes of ``arrays``, as int64 or float64.

    Raise `TaskRefusedError` if there is none that fits.
    """
    layout = describe_sum(name, arrays)
    total = totals.get(name)
    if total is None:
        stored = ", ".join(map(repr, totals)) or "none"
        raise TaskRefusedError(
            f"the global model was made without the sum {name!r} (it has: {stored}); use the code "
            "that has trained it, or start a new run"
        )
    if layout != total.layout:
        raise TaskRefusedError(
            f"this worker has {layout}, but {total.workers[0]} had {total.layout}; give all sites "
            "the same columns and classes, for example with minlength"
        )

    results = []
    start = 0
    for array in arrays:
        values = total.values[start : start + array.size]
        results.append(_shape_like(name, array, values))
        start += array.size
    return results


def _shape_like(name: str, own: Array, values: Sequence[float]) -> Array:
    """Return totals in the shape of a worker's own array, as int64 if both are whole numbers."""
    # A column may have only whole numbers at one site.
    is_integer = own.dtype == np.int64 and all(isinstance(value, int) for value in values)
    if not is_integer:
        return np.array(values, np.float64).reshape(own.shape)
    if any(value not in _INT64 for value in values):
        raise TaskRefusedError(f"the total of {name!r} is too large for int64; pass floats")
    return np.array(values, np.int64).reshape(own.shape)


def name_parts(arrays: Parts) -> Weights:
    """Return arrays by their position, for a channel that needs names."""
    return {f"{position:04}": array for position, array in enumerate(arrays)}


def list_parts(named: Weights) -> Parts:
    """Undo `name_parts`."""
    return [named[name] for name in sorted(named)]
