"""A `TorchTask` that trains with DP-SGD.

`fedcore.tasks.torch.private_gradients` computes its clipped per-sample gradients.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain, islice, tee
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, default_collate

from fedcore.tasks.errors import NotPrivateError, describe_error
from fedcore.tasks.torch.data import TensorColumns, to_device
from fedcore.tasks.torch.private_gradients import RecordGradients, check_layers
from fedcore.tasks.torch.state import for_training, hash_tensors, list_names
from fedcore.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator

    from numpy.typing import ArrayLike, NDArray

    from fedcore.tasks.private_steps import PrivateSteps
    from fedcore.tasks.task import Trained, Weights, Work


class PrivateTorchTask(TorchTask):
    """Trains a PyTorch module with differential privacy (DP-SGD), as ``spec.privacy`` prescribes.

    It refuses a job without a privacy budget. Training reports no loss and is not reproducible. See
    docs/guides/differential-privacy.md.

    Parameters
    ----------
    patients, eval_patients : array-like of shape (samples,), callable () -> array-like, or None
        The patient of each training and validation sample, as integers or strings, for jobs with
        ``privacy.unit: patient``.
    **options
        The arguments of `TorchTask`. ``collate_fn``, ``forward`` and ``loss`` get one record at a
        time. ``batch_size`` is the expected size of a batch, and counts patients if they are the
        unit. ``keep_optimizer_state`` costs no further privacy, because that state depends only on
        the noisy gradients.

    References
    ----------
    Abadi, Chu, Goodfellow, McMahan, Mironov, Talwar and Zhang, Deep Learning with Differential
    Privacy, CCS 2016, arXiv:1607.00133, algorithm 1.

    Examples
    --------
    An entrypoint for jobs with and without ``spec.privacy``:

    >>> import torch
    >>> from fedcore.tasks import Context, PrivateTorchTask, TorchTask
    >>> def task(context):
    ...     return (PrivateTorchTask if context.private else TorchTask)(
    ...         module=lambda: torch.nn.Linear(4, 2),
    ...         optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
    ...         loss=torch.nn.CrossEntropyLoss(),
    ...         train_data=(torch.zeros(100, 4), torch.zeros(100, dtype=torch.long)),
    ...         batch_size=20,
    ...     )
    >>> task(Context(index=0, replicas=2, seed=0, private=True)).private_batch_size()
    20
    """

    def __init__(
        self,
        *,
        patients: ArrayLike | Callable[[], ArrayLike] | None = None,
        eval_patients: ArrayLike | Callable[[], ArrayLike] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._patients, self._eval_patients = patients, eval_patients

    def private_batch_size(self) -> int:
        """Return the expected batch size.

        Raises
        ------
        NotPrivateError
            The module has a layer that would store information about the data without noise, such
            as BatchNorm.
        """
        check_layers(for_training(self._own_module()))
        return self._batch_size

    def patients(self) -> ArrayLike | None:
        """Return the patient of each training sample, or None without ``patients``."""
        return self._patients() if callable(self._patients) else self._patients

    def eval_patients(self) -> ArrayLike | None:
        """Return the patient of each validation sample, or None without ``eval_patients``."""
        return self._eval_patients() if callable(self._eval_patients) else self._eval_patients

    def evaluate_records(self, weights: Weights) -> dict[str, NDArray[np.float64]]:
        """Compute the metrics of each validation sample, which the model sees as a batch of one.

        Parameters
        ----------
        weights : dict of str to ndarray
            The model to evaluate, with the names, shapes and dtypes of `initial_weights`.

        Returns
        -------
        dict of str to ndarray of shape (eval_samples,), float64
            The values by metric; NaN for a sample that raises an error. ``roc_auc`` has two
            columns, label and logit.

        Raises
        ------
        NotPrivateError
            The model changes one of its tensors while it evaluates.
        """
        samples, first_error = self.eval_samples(), None
        if self._eval_data is None:
            return {}
        records = _Records(self._eval_data.get(), self._collate, self._device)
        values: dict[str, NDArray[np.float64]] = {}
        with (
            self._loaded(weights) as module,
            torch.no_grad(),
            _unchanged(module, trainable=True, frozen=True),
        ):
            module.eval()
            for index, batch in records.prefetch(
                list(np.arange(samples).reshape(-1, 1)), self._loader_workers, secrets.randbits(32)
            ):
                try:
                    metrics = self._metrics.of_record(
                        *self._forward(module, records.load(index) if batch is None else batch)
                    )
                    for name, value in metrics.items():
                        if name not in values:
                            values[name] = np.full((samples, *np.shape(value)), np.nan)
                        values[name][index] = value
                except Exception as error:  # noqa: BLE001 - any error would tell the coordinator that the record exists
                    first_error = first_error or error
        if first_error is not None and self._context is not None:
            self._context.log(
                f"skipped a validation record: {describe_error(first_error)}: {first_error}"
            )
        return values

    def _train(self, module: nn.Module, weights: Weights, work: Work) -> Trained:
        with _unchanged(module, frozen=True):
            return super()._train(module, weights, replace(work, seed=secrets.randbits(32)))

    def _steps(
        self, module: nn.Module, work: Work
    ) -> tuple[int, Iterator[tuple[int, Tensor | float]]]:
        if work.private is None:
            raise NotPrivateError(
                "this task trains only with differential privacy; set spec.privacy"
            )
        return len(work.private), self._backward_privately(module, work.private, work.seed)

    def _backward_privately(
        self, module: nn.Module, steps: PrivateSteps, seed: int
    ) -> Iterator[tuple[int, Tensor | float]]:
        """Compute the noisy gradients of each batch, and yield like `_backward`, but reveal no
        data: the loss is NaN.
        """
        records = _Records(self._train_data.get(), self._collate, self._device)
        gradients = RecordGradients(
            module, lambda batch: self._loss(*self._forward(module, batch)), records.load, steps
        )
        with _unchanged(module, trainable=True):
            # With a collate_fn, padding to the longest record would let one record change the
            # others.
            maximum = gradients.max_microbatch_size() if self._collate is None else 1
        batches, ahead = tee(
            [indices[start : start + maximum] for start in range(0, len(indices), maximum)]
            for indices in steps
        )
        loaded = records.prefetch(chain.from_iterable(ahead), self._loader_workers, seed)
        for parts in batches:
            with _unchanged(module, trainable=True):
                gradients.set_gradients(islice(loaded, len(parts)))
            yield steps.batch_size, math.nan


class _Records(Dataset):  # type: ignore[type-arg]  # its items are batches of any type
    """Loads the records of a private task, so that one which cannot be loaded does not end the
    training.
    """

    def __init__(
        self, data: Any, collate: Callable[[list[Any]], Any] | None, device: torch.device
    ) -> None:
        self._data, self._collate, self._device = data, collate, device
        self._in_memory = isinstance(data, TensorColumns) and collate is None

    def load(self, indices: Any) -> Any:
        """Return records as a batch on the device."""
        return to_device(self._read(indices), self._device)

    def prefetch(self, parts: Iterable[Any], workers: int, seed: int) -> Iterator[tuple[Any, Any]]:
        """Yield the indices of each part, and its batch on the device, or None if loading it raises
        an error.
        """
        parts, ahead = tee(parts)
        loaded: Iterable[Any] = map(self.__getitem__, ahead)
        if workers and not self._in_memory:
            generator = torch.Generator().manual_seed(seed)
            loaded = DataLoader(
                self,
                batch_size=None,
                sampler=ahead,
                collate_fn=_as_is,
                num_workers=workers,
                generator=generator,
            )
        for indices, batch in zip(parts, loaded, strict=True):
            yield indices, to_device(batch, self._device)

    def __getitem__(self, indices: Any) -> Any:
        try:
            return self._read(indices)
        except Exception:  # noqa: BLE001 - `load` raises it again for the record that causes it
            return None

    def _read(self, indices: Any) -> Any:
        if self._in_memory:
            return self._data[indices]
        records = [self._data[index] for index in indices.tolist()]
        # Collating would convert some, or drop their keys.
        if len(records) > 1 and len(set(map(_types, records))) > 1:
            raise TypeError("the records have different types")
        return (self._collate or default_collate)(records)


def _types(record: Any) -> Hashable:
    """Return the structure of a record, with the type and dtype of each part."""
    if isinstance(record, Mapping):
        return type(record), tuple((name, _types(part)) for name, part in record.items())
    return type(record), tuple(map(_types, record)) if isinstance(
        record, (tuple, list)
    ) else getattr(record, "dtype", None)


def _as_is(batch: Any) -> Any:
    return batch


@contextmanager
def _unchanged(
    module: nn.Module, *, trainable: bool = False, frozen: bool = False
) -> Iterator[None]:
    """Raise `NotPrivateError` if the block changes the module's trainable parameters, or its frozen
    ones and its buffers.
    """

    def hashes() -> set[tuple[str, str]]:
        tensors = chain(module.named_buffers(), module.named_parameters())
        return {
            (name, hash_tensors({name: tensor}))
            for name, tensor in tensors
            if (trainable if tensor.requires_grad else frozen)
        }

    before = hashes()
    yield
    if changed := {name for name, _ in hashes() ^ before}:
        raise NotPrivateError(
            f"the model changes tensors without noise: {list_names(changed)}; only the optimizer "
            "may change a tensor"
        )
