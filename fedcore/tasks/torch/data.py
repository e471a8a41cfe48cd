"""The training and validation data of a `TorchTask`."""

from __future__ import annotations

import multiprocessing
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import TensorDataset

from fedcore.tasks.errors import TaskSetupError

Data: TypeAlias = "Sequence[Tensor] | Any"
"""Tensors or arrays with the samples along the first axis, (input, ..., target); or anything with a
length whose items are samples, such as a `torch.utils.data.Dataset`, a Hugging Face dataset or a
list.
"""


def loader_start_method(workers: int) -> str | None:
    """Return the ``multiprocessing_context`` of a `DataLoader` with that many processes.

    Since Python 3.14, the default on Linux is a fork server. It would have to pickle the data, and
    its processes would import PyTorch again in every epoch. So forks are used, as before 3.14.
    """
    if not workers:
        return None
    method = multiprocessing.get_start_method()
    return "fork" if method == "forkserver" else method


class TensorColumns:
    """Samples in memory: tensors, by position or name, with the samples along the first axis."""

    def __init__(self, columns: Mapping[str, Any] | Sequence[Any]) -> None:
        self._is_named = isinstance(columns, Mapping)
        items = columns.items() if isinstance(columns, Mapping) else enumerate(columns)
        self._columns = {name: torch.as_tensor(column) for name, column in items}
        lengths = {name: len(column) for name, column in self._columns.items()}
        if len(set(lengths.values())) > 1:
            raise TaskSetupError(
                "the tensors of a dataset have different numbers of samples", str(lengths)
            )

    @classmethod
    def join(cls, parts: Sequence[Any]) -> TensorColumns | None:
        """Concatenate datasets; None unless all are in memory and their samples have one shape."""
        if not all(isinstance(part, cls) for part in parts):
            return None
        first = parts[0]
        joined = {}
        for name in first._columns:  # noqa: SLF001 - of the same class
            tensors = [part._columns[name] for part in parts]  # noqa: SLF001 - as above
            sample_shapes = {tensor.shape[1:] for tensor in tensors}
            if len(sample_shapes) > 1:
                return None
            joined[name] = torch.cat(tensors)
        if first._is_named:  # noqa: SLF001 - as above
            return cls(joined)
        return cls(list(joined.values()))

    def __len__(self) -> int:
        return len(next(iter(self._columns.values())))

    def __getitem__(self, indices: Any) -> Any:
        indices = torch.as_tensor(indices)  # PyTorch takes several times as long with an array
        batch = {name: column[indices] for name, column in self._columns.items()}
        return batch if self._is_named else tuple(batch.values())


class LazyData:
    """Training or validation data, created when it is first needed."""

    def __init__(self, source: Data | Callable[[], Data]) -> None:
        self._source = source
        self._data: Any = None
        self.original: Any = None
        """After `get`: the user's own object, which may have the names of the classes."""

    def get(self) -> Any:
        """Return the samples: `TensorColumns` for tensors or arrays, else the dataset itself."""
        if self._data is None:
            data = self._source() if callable(self._source) else self._source
            self.original = data
            if isinstance(data, TensorDataset):
                data = data.tensors
            self._data = TensorColumns(data) if _has_columns(data) else data
        return self._data

    def __len__(self) -> int:
        try:
            return len(self.get())
        except TypeError as error:
            raise TaskSetupError(
                f"the dataset {type(self._data).__name__} has no length; use one with __len__ and "
                "__getitem__"
            ) from error


def _has_columns(data: Any) -> bool:
    """Return whether the items of ``data`` are columns, each of all samples, and not samples."""
    if isinstance(data, tuple):
        return True
    if isinstance(data, Mapping):
        items = list(data.values())
    elif isinstance(data, list):
        items = data
    else:
        return False
    return len(items) > 0 and all(isinstance(item, (Tensor, np.ndarray)) for item in items)
