"""A `TorchTask` that trains with DP-SGD.

`fedcore.tasks.torch.private_gradients` computes its clipped per-sample gradients.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import chain, islice, tee
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, default_collate

from fedcore.tasks.errors import NotPrivateError, describe_error
from fedcore.tasks.torch.change_check import unchanged
from fedcore.tasks.torch.data import TensorColumns, loader_start_method
from fedcore.tasks.torch.devices import to_device
from fedcore.tasks.torch.private_gradients import RecordGradients, check_layers
from fedcore.tasks.torch.record_arithmetic import KeptClassWeights, use_full_precision
from fedcore.tasks.torch.state import for_training
from fedcore.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from collections.abc import Generator, Hashable, Iterable, Iterator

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
    ...     task_class = PrivateTorchTask if context.private else TorchTask
    ...     return task_class(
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
        self._patients = patients
        self._eval_patients = eval_patients
        self.fedcore_record_metrics = self._metrics.list_record_metrics()

    def private_batch_size(self) -> int:
        """Return the expected batch size.

        Raises
        ------
        NotPrivateError
            The module has a layer that would store information about the data without noise, such
            as BatchNorm.
        """
        check_layers(for_training(self._get_module()))
        return self.batch_size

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
        if self._eval_data is None:
            return {}
        samples = self.eval_samples()
        records = _RecordLoader(self._eval_data.get(), self._collate, self._device)
        single_indices = np.arange(samples).reshape(-1, 1)
        values: dict[str, NDArray[np.float64]] = {}
        first_error = None
        with (
            self._loaded(weights) as module,
            torch.no_grad(),
            unchanged(module, trainable=True, frozen=True),
        ):
            use_full_precision()
            module.eval()
            loaded = records.prefetch(single_indices, self._loader_workers, secrets.randbits(32))
            for index, prefetched in loaded:
                try:
                    # If prefetching has failed, loading the record again raises its error here.
                    batch = records.load(index) if prefetched is None else prefetched
                    with KeptClassWeights():
                        metrics = self._metrics.of_record(*self._forward(module, batch))
                    _store_record(values, metrics, index, samples)
                except Exception as error:  # noqa: BLE001 - any error would tell the coordinator that the record exists
                    if first_error is None:
                        first_error = error

        # The worker's log does not leave the site.
        if first_error is not None and self._context is not None:
            self._context.log(
                f"skipped a validation record: {describe_error(first_error)}: {first_error}"
            )
        return values

    def _train(self, module: nn.Module, weights: Weights, work: Work) -> Trained:
        # The coordinator knows the round's seed, so dropout and the like get a secret one.
        secret_work = replace(work, seed=secrets.randbits(32))
        use_full_precision()
        with unchanged(module, frozen=True):
            return super()._train(module, weights, secret_work)

    def _batch_loss(self, module: nn.Module, batch: Any) -> Tensor:
        with KeptClassWeights():
            return super()._batch_loss(module, batch)

    def _steps(
        self, module: nn.Module, work: Work, steps_done: int
    ) -> tuple[int, Iterator[tuple[int, Tensor | float]]]:
        assert not steps_done, "a private training has no checkpoints"
        if work.private is None:
            raise NotPrivateError(
                "this task trains only with differential privacy; set spec.privacy"
            )
        return len(work.private), self._backward_privately(module, work.private, work.seed)

    def _backward_privately(
        self, module: nn.Module, steps: PrivateSteps, seed: int
    ) -> Iterator[tuple[int, Tensor | float]]:
        """Compute the noisy gradients of each batch, and yield like `_backward`.

        To reveal no data, it yields the expected batch size, and NaN as the loss.
        """
        records = _RecordLoader(self._train_data.get(), self._collate, self._device)
        gradients = RecordGradients(module, partial(self._batch_loss, module), records.load, steps)
        # A microbatch is the part of a batch whose gradients are computed together.
        if self._collate is None:
            with unchanged(module, trainable=True):
                microbatch_size = gradients.plan_microbatches()
        else:
            # A collate_fn may pad to the longest record, which lets one record change the others.
            microbatch_size = 1

        # Each batch is sampled once, as a list of microbatches, but read twice: by the loader,
        # which runs ahead, and by the loop, which takes as many loaded microbatches as the batch
        # has.
        batches, batches_to_load = tee(_split(indices, microbatch_size) for indices in steps)
        loaded = records.prefetch(chain.from_iterable(batches_to_load), self._loader_workers, seed)
        # Closing ends the loader's processes, which the traceback of a failed record would keep.
        with closing(loaded):
            # Only the optimizer may change a trainable parameter, and it steps during the yield.
            for microbatches in batches:
                with unchanged(module, trainable=True):
                    gradients.set_gradients(islice(loaded, len(microbatches)))
                yield steps.batch_size, math.nan


def _split(indices: NDArray[np.int64], size: int) -> list[NDArray[np.int64]]:
    return [indices[start : start + size] for start in range(0, len(indices), size)]


def _store_record(
    columns: dict[str, NDArray[np.float64]], metrics: Mapping[str, Any], index: Any, samples: int
) -> None:
    """Write a record's metrics to its row in ``columns``. A new column starts with NaN."""
    for name, value in metrics.items():
        if name not in columns:
            columns[name] = np.full((samples, *np.shape(value)), np.nan)
        columns[name][index] = value


class _RecordLoader(Dataset):  # type: ignore[type-arg]  # its items are batches of any type
    """Loads the records of a private task, without letting a damaged one end the training."""

    def __init__(
        self, data: Any, collate: Callable[[list[Any]], Any] | None, device: torch.device
    ) -> None:
        self._data = data
        self._collate = collate
        self._device = device
        self._in_memory = isinstance(data, TensorColumns) and collate is None

    def load(self, indices: Any) -> Any:
        """Return records as a batch on the device."""
        return to_device(self._read(indices), self._device)

    def prefetch(
        self, microbatches: Iterable[Any], workers: int, seed: int
    ) -> Generator[tuple[Any, Any], None, None]:
        """Yield each array of indices with its batch on the device; None if loading it fails."""
        to_yield, to_load = tee(microbatches)
        loaded: Iterable[Any]
        if workers and not self._in_memory:
            # This object is the dataset: `self[indices]` is a whole batch, which the loader must
            # not collate.
            loaded = DataLoader(
                self,
                batch_size=None,
                sampler=to_load,
                collate_fn=_as_is,
                num_workers=workers,
                multiprocessing_context=loader_start_method(workers),
                generator=torch.Generator().manual_seed(seed),
            )
        else:
            loaded = map(self.__getitem__, to_load)
        for indices, batch in zip(to_yield, loaded, strict=True):
            try:
                on_device = to_device(batch, self._device)
            except Exception:  # noqa: BLE001 - as in `__getitem__`
                on_device = None
            yield indices, on_device

    def __getitem__(self, indices: Any) -> Any:
        try:
            return self._read(indices)
        except Exception:  # noqa: BLE001 - `load` raises it again for the record that causes it
            return None

    def _read(self, indices: Any) -> Any:
        if self._in_memory:
            return self._data[indices]
        records = [self._data[index] for index in indices.tolist()]
        # Collating unlike records would convert values or drop keys, so one would change another.
        if len(records) > 1 and len({_types(record) for record in records}) > 1:
            raise TypeError("the records have different types")
        collate = self._collate or default_collate
        return collate(records)


def _types(record: Any) -> Hashable:
    """Return the structure of a record, with the type and dtype of each part."""
    if isinstance(record, Mapping):
        return type(record), tuple((name, _types(part)) for name, part in record.items())
    if isinstance(record, (tuple, list)):
        return type(record), tuple(_types(part) for part in record)
    types: tuple[Any, ...] = type(record), getattr(record, "dtype", None)
    return types


def _as_is(batch: Any) -> Any:
    return batch
