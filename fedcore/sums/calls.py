"""`fedcore.sum_across_sites`."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np

from fedcore.integrations.scripts.script_side import link
from fedcore.tasks.code_digest import may_import
from fedcore.tasks.context import current_context
from fedcore.tasks.errors import TaskRefusedError, locate_frame
from fedcore.tasks.seeds import export_seed
from fedcore.tasks.sums import Sums, SumThreshold

if TYPE_CHECKING:
    from fedcore.aggregation.tensors.weights_file import Array

_Values = TypeVar("_Values")


def sum_across_sites(name: str, values: _Values) -> _Values:
    """Return the sum of ``values`` over all workers that train. Alone, return ``values``.

    Call it before the training loop, or while a task is created, in the same order everywhere. It
    waits for all workers. The total is stored with the model: a restarted worker, an evaluator, a
    later validation and ``fedcore export`` get it, and add nothing.

    The organizer and all sites see the total. With secure aggregation, nobody sees one site's part,
    except of an entry that only one or two sites fill. The name and the shapes are never masked,
    so they must not depend on the records.

    Parameters
    ----------
    name : str
        Identifies the sum. Use each name once.
    values : number, array of any shape, PyTorch tensor, or tuple of those
        Real and finite, with the same shapes at all sites. All sums of a job may have 10,000 values
        together. A worker's processes must pass equal values.

    Returns
    -------
    The same kind of object, with the same shapes
        Integers and booleans become int64, and are exact. Floats are added exactly, and then
        rounded to their own dtype. A list becomes an array.

    Raises
    ------
    TaskRefusedError
        The values cannot be summed, or have labels as a dict does. Also if the loop has begun, the
        job has differential privacy, or its study does not allow the sum.

    Examples
    --------
    >>> import numpy as np, fedcore
    >>> labels = np.array([0, 0, 0, 1, 2, 2])
    >>> counts = fedcore.sum_across_sites("classes", np.bincount(labels, minlength=3))
    >>> (counts.sum() / (3 * counts)).round(2)
    array([0.67, 2.  , 1.  ])
    """
    parts = values if isinstance(values, tuple) else (values,)
    for part in parts:
        _refuse_labels(name, part)
    sums = find_sums()
    if sums is None:
        return values
    if name in sums.names:
        raise TaskRefusedError(f"the sum {name!r} is made twice; give each call its own name")
    if _may_use_opacus():
        raise TaskRefusedError(
            f"the sum {name!r} would get no noise from Opacus, which this code imports; use "
            "public values instead, or remove the import"
        )
    sums.names.add(name)

    totals = sums.add_up(name, [_to_array(name, part) for part in parts])
    results = [_convert_like(name, part, total) for part, total in zip(parts, totals, strict=True)]
    return cast("_Values", tuple(results) if isinstance(values, tuple) else results[0])


def _may_use_opacus() -> bool:
    """Return whether the calling code imports Opacus, even if only after the sum has left."""
    if "opacus" in sys.modules:
        return True
    caller = locate_frame(traceback.extract_stack())
    files = set() if caller is None else {caller.filename}
    if link.process.job is not None:
        files.add(link.process.job.argv[0])
    return any(may_import(Path(file), "opacus") for file in files)


def _refuse_labels(name: str, value: object) -> None:
    """Raise `TaskRefusedError` for a dict or a pandas object."""
    # To match labels, each site would have to show its own, and so which classes it has.
    if isinstance(value, Mapping) or hasattr(value, "iloc"):
        raise TaskRefusedError(
            f"the sum {name!r} has labels, which would reveal what occurs at each site; pass an "
            "array in the order of a fixed list, such as [counts.get(label, 0) for label in "
            "LABELS], or a tuple of arrays. To go on from a model that was trained with a dict, "
            "pass its values as a tuple, in the sorted order of their keys"
        )


def find_sums() -> Sums | None:
    """Return the sums of the job that is running this code, or None outside of a job.

    Raise `TaskRefusedError` where a job can make no sum.
    """
    if link.current_job() is not None:
        if link.process.loop is not None:
            raise TaskRefusedError(
                "make all sums across sites before the loop: before fedcore.epochs, the first "
                "fedcore.sync, or fedcore.federate"
            )
        return _sums_of_script()
    context = current_context()
    if context is not None:
        return context.sums
    is_in_worker = export_seed() is not None  # a worker seeds each call of a task's code
    if is_in_worker:
        raise TaskRefusedError("make all sums across sites in the task's entrypoint or __init__")
    return None


@cache
def _sums_of_script() -> Sums:
    assert link.process.job is not None
    return Sums(link.ask_for_total, SumThreshold(*link.process.job.sum_threshold))


def _is_tensor(value: object) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def _to_array(name: str, value: Any) -> Array:
    """Return a value as an int64 or float64 array of its own shape."""
    if np.ma.is_masked(value):
        raise TaskRefusedError(f"the sum {name!r} has a masked array; pass values.filled(0)")
    if _is_tensor(value):
        tensor = value.detach().cpu()
        value = tensor.double() if tensor.is_floating_point() else tensor
    array = np.asarray(value)
    if array.dtype.kind == "f":
        return array.astype(np.float64)
    is_integer = array.dtype.kind in "biu"
    if not is_integer or (array > np.iinfo(np.int64).max).any():
        raise TaskRefusedError(
            f"the sum {name!r} must consist of real numbers; for a vocabulary or a list of "
            "labels, put a fixed one into the project"
        )
    return array.astype(np.int64)


def _convert_like(name: str, value: Any, total: Array) -> Any:
    """Return a total, of the value's shape, as the same kind of object as the value."""
    if _is_tensor(value):
        torch = sys.modules["torch"]
        if not value.is_floating_point():
            return torch.tensor(total, device=value.device)
        _check_range(name, total, torch.finfo(value.dtype).max)
        return torch.tensor(total, dtype=value.dtype, device=value.device)
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind == "f":
        dtype: np.dtype[Any] = value.dtype
        _check_range(name, total, float(np.finfo(dtype).max))
        total = total.astype(dtype)
    if isinstance(value, np.generic):
        return total[()]
    return total.item() if isinstance(value, int | float) else total


def _check_range(name: str, total: Array, largest: float) -> None:
    """Raise `TaskRefusedError` if a total would overflow its dtype."""
    if (np.abs(total) > largest).any():
        raise TaskRefusedError(f"the total of {name!r} is too large for its dtype; pass float64")
