"""A complete task from a PyTorch module, an optimizer, a loss and data. Needs PyTorch 1.13 or later.

On a CPU, training with the same weights, seed, data and number of threads gives the same bytes. ``FEDCORE_TORCH_THREADS`` sets the number
of threads. The default is 1, because several workers may share a machine.
"""

from __future__ import annotations

import ctypes
import math
import os
import random
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import cache, partial
from itertools import chain, islice, tee
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np
import torch
import xxhash
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, TensorDataset, default_collate

from fedcore.process.log import log_event
from fedcore.tasks.batches import Batches
from fedcore.tasks.errors import NotPrivateError, TaskSetupError, describe_error
from fedcore.tasks.progress import report_progress
from fedcore.tasks.task import Evaluated, Trained, Weights, Work, current_context
from fedcore.tasks.torch_metrics import BatchMetrics, MetricsOption
from fedcore.tasks.torch_precision import MasterWeights
from fedcore.tasks.torch_private import RecordGradients, check_layers

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator

    from numpy.typing import ArrayLike, NDArray

    from fedcore.tasks.private_steps import PrivateSteps


Data: TypeAlias = "Sequence[Tensor] | Any"
"""Tensors or arrays with the samples along the first axis, (input, ..., target); or anything with a length whose items are samples, such as
a `torch.utils.data.Dataset`, a Hugging Face dataset or a list.
"""
Share: TypeAlias = "str | Sequence[str] | Callable[[str, Tensor], bool]"
_PERSONAL, _PERSONAL_FILE = "personal/", "personal.pt"
_OPTIMIZER = "optimizer/"


class Recipe(NamedTuple):
    """How a `TorchTask` trains in this round, so that `fedcore.tasks.batched` can do it for many at once. Most fields are its arguments."""

    module_factory: Callable[[], nn.Module]
    module: Callable[[], nn.Module]
    """Returns the task's own module."""
    unused_module: Callable[[], nn.Module]
    """Returns a module in training mode that has never computed anything, and so has cached nothing."""
    optimizer_factory: Callable[[Iterable[Any]], torch.optim.Optimizer]
    forward: Callable[[nn.Module, Any], tuple[Any, Any]]
    loss: Callable[[Any, Any], Tensor]
    schedule: Callable[[float], float] | None
    batch_size: int
    clip_norm: float | None
    proximal_mu: float
    device: torch.device
    shared: tuple[str, ...] | None
    """Names of the tensors that are sent; None if all are."""
    personal: Weights
    samples: int
    data_bytes: int | None
    """Size of the training data if it consists of tensors, from which batches are taken without the user's code."""
    load: Callable[[Iterable[Any], int], Iterator[tuple[int, Any]]]
    """Given the indices of batches and a seed, yields the number of samples of each, and the batch."""
    unbatchable: str
    """An argument that only training in turn supports, if the task has one."""

    def objective(self, module: nn.Module, batch: Any) -> Tensor:
        """Return the loss of a batch as a float scalar, of shape ()."""
        return self.loss(*self.forward(module, batch))


class TrainedAhead(NamedTuple):
    """The result of a `Recipe`: the shared tensors that may have changed, the personal ones, and the mean loss."""

    weights: Weights
    personal: Weights
    loss: float


class TorchTask:
    """Trains and evaluates a PyTorch module.

    Each round starts with a new optimizer, so only the weights are kept from round to round, unless ``keep_optimizer_state`` is set.
    For parameters in bfloat16 or float16, the optimizer updates float32 master weights, so that small steps are not rounded away.

    Parameters
    ----------
    module : callable () -> nn.Module
        Creates the model. PyTorch's generator is seeded from the job's seed first, so that all workers create the same one.
    optimizer : callable (parameters) -> Optimizer
        Creates the optimizer for the trainable parameters: ``lambda p: torch.optim.SGD(p, lr=0.1)``.
    loss : callable (output, target) -> scalar Tensor, or None
        Mean loss of a batch. None: the model computes it, as Hugging Face models do: ``output["loss"]``.
    train_data : Data, callable () -> Data, or None
        This worker's training data. A callable is called when the data is first needed. None: the worker only evaluates.
    eval_data : Data, callable () -> Data, or None
        This worker's validation data, used to evaluate the global model.
    batch_size : int
        Number of samples per training batch.
    eval_batch_size : int or None
        Number of samples per validation batch. None: ``batch_size``.
    collate_fn : callable (samples) -> batch, or None
        Merges samples into a batch, as in `torch.utils.data.DataLoader`, for example to pad texts of varying length.
    forward : callable (module, batch) -> (output, target), or None
        Applies the model to a batch on its device, for training and evaluation. Use ``torch.autocast`` here. None: for a batch
        (input, ..., target) the output is ``module(input, ...)``; for a mapping it is ``module(**batch)``, and the target is the mapping;
        for a single tensor, the tensor is input and target.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool
        Which tensors of the module's ``state_dict`` are sent and averaged: all; the parameters that are trained, as for adapters on a
        frozen model; or those whose name matches a pattern, such as ``"encoder.*"``. The others stay with the worker. Frozen ones must be
        the same on all workers, which is checked; the rest is personal, kept in ``context.state``, and exported to ``personal.pt`` in
        ``context.state_dir``.
    schedule : callable (rounds) -> float, or None
        Learning rate multiplier as a function of completed rounds, which is fractional within a round: ``lambda rounds: 0.98**rounds``.
    keep_optimizer_state : bool
        Keep the optimizer's state, such as Adam's moments, from round to round, as DiLoCo does. It is stored in ``context.state``, so it
        survives restarts, and a round whose update does not count leaves no trace. It never leaves the worker. With ``private``, it depends
        only on the noisy gradients, and costs no further privacy. Change the learning rate with ``schedule``.
    clip_norm : float or None
        Clip each batch's gradient to this L2 norm.
    proximal_mu : float
        If positive, use FedProx: each step adds the gradient of mu/2 * |w - w_global|^2, which keeps the weights near the global model.
    metrics : list of str, mapping, torchmetrics object, callable (output, target) -> mapping, or None
        What to evaluate besides the loss. Names such as ``["roc_auc", "f1"]`` select the pooled metrics of `fedcore.metrics`. A mapping
        gives each metric a name; its values are such names, torchmetrics objects, or functions that return the `fedcore.metrics.Statistic`
        of a batch. A single function is called once, with the outputs and targets of all batches concatenated on the CPU, and replaces
        the loss. None: the accuracy of a classifier, if its output and targets are unambiguous. See docs/evaluation.md.
    device : str or None
        Device of the model. None: a GPU if PyTorch finds one, otherwise the CPU. Workers on one machine are assigned to its GPUs
        round-robin.
    loader_workers : int
        Number of subprocesses for data loading; 0 loads them in this process.
    private : bool
        Train with DP-SGD, according to ``spec.privacy``; a job without it is refused. ``collate_fn``, ``forward`` and ``loss`` then get one
        record at a time, and training is not reproducible. See docs/differential-privacy.md.
    patients, eval_patients : array-like of shape (samples,), callable () -> array-like, or None
        The patient of each training and validation sample, as integers or strings, for jobs with ``privacy.unit: patient``. In such a
        job, ``batch_size`` counts patients.

    References
    ----------
    Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, Federated Optimization in Heterogeneous Networks, MLSys 2020, arXiv:1812.06127,
    section 3.
    """

    def __init__(
        self,
        *,
        module: Callable[[], nn.Module],
        optimizer: Callable[[Iterable[nn.Parameter]], torch.optim.Optimizer],
        loss: Callable[[Any, Any], Tensor] | None,
        train_data: Data | Callable[[], Data] | None,
        eval_data: Data | Callable[[], Data] | None = None,
        batch_size: int = 32,
        eval_batch_size: int | None = None,
        collate_fn: Callable[[list[Any]], Any] | None = None,
        forward: Callable[[nn.Module, Any], tuple[Any, Any]] | None = None,
        share: Share = "all",
        schedule: Callable[[float], float] | None = None,
        keep_optimizer_state: bool = False,
        clip_norm: float | None = None,
        proximal_mu: float = 0.0,
        metrics: MetricsOption = None,
        device: str | None = None,
        loader_workers: int = 0,
        private: bool = False,
        patients: ArrayLike | Callable[[], ArrayLike] | None = None,
        eval_patients: ArrayLike | Callable[[], ArrayLike] | None = None,
    ) -> None:
        torch.set_num_threads(_threads(os.environ.get("FEDCORE_TORCH_THREADS", "1")))
        context = current_context()
        self._in_worker = context is not None
        self._seed = 0 if context is None else context.seed
        self._context = context
        self._initial_personal: Weights = {}
        """The personal tensors before the first round."""
        self._device = torch.device(device or _default_device(0 if context is None else context.index))
        self._make_module = module
        self._make_optimizer = optimizer
        self._loss = _own_loss if loss is None else _to_device(loss, self._device)
        self._train_data = _LazyData([] if train_data is None else train_data)
        self._eval_data = None if eval_data is None else _LazyData(eval_data)
        self._batch_size = batch_size
        self._eval_batch_size = eval_batch_size or batch_size
        self._collate = collate_fn
        self._forward = forward or _forward
        self._share = share
        self._schedule = schedule
        self._keeps_optimizer = keep_optimizer_state
        self._state: Weights = {} if context is None else context.state
        self._clip_norm = clip_norm
        self._mu = proximal_mu
        self._metrics = BatchMetrics(metrics, self._loss)
        self._loader_workers = loader_workers
        self._private = private
        self._patients, self._eval_patients = patients, eval_patients
        self._module: nn.Module | None = None
        self._module_is_used = False
        self._roles: dict[str, str] = {}
        self.trained_ahead: TrainedAhead | None = None
        """Set by a batched simulation while it calls `train`, which then only has to hand over this result."""

    def samples(self) -> int:
        """Return the number of this worker's training samples."""
        return len(self._train_data)

    def pool(self, others: Sequence[TorchTask]) -> None:
        """Add the training data of other tasks to this one's."""
        parts = [task._train_data.get() for task in (self, *others)]  # noqa: SLF001 - of the same class
        self._train_data = _LazyData(_Columns.join(parts) or ConcatDataset(parts))

    def private_batch_size(self) -> int:
        """Return the expected batch size, or 0 without ``private``. Raise `NotPrivateError` if the module has an unsupported layer."""
        if not self._private:
            return 0
        check_layers(_for_training(self._own_module()))
        return self._batch_size

    def patients(self) -> ArrayLike | None:
        """Return the patient of each training sample, or None without ``patients``."""
        return self._patients() if callable(self._patients) else self._patients

    def eval_patients(self) -> ArrayLike | None:
        """Return the patient of each validation sample, or None without ``eval_patients``."""
        return self._eval_patients() if callable(self._eval_patients) else self._eval_patients

    def fingerprint(self) -> str:
        """Return a hash of the frozen tensors that are not shared; an empty string if there are none."""
        if self._share == "all":
            return ""
        module = self._own_module()
        left = _frozen(module) - set(self._shared(module))
        return hash_tensors({name: value for name, value in _tensors(module).items() if name in left}) if left else ""

    def initial_weights(self, seed: int) -> Weights:
        """Return the shared weights of a module initialized with ``seed``, with the shapes and dtypes of its ``state_dict``."""
        seed_generators(seed, self._device)
        module = self._new_module()
        tensors, shared = _tensors(module), self._shared(module)
        self._roles = _roles({name: tensors[name] for name in shared})
        return {name: _array(tensors[name]) for name in shared}

    def roles(self) -> Mapping[str, str]:
        """Return the roles of frozen parameters and of buffers."""
        return self._roles

    @property
    def accepted(self) -> Callable[[int], None] | None:
        """Writes the personal tensors to ``personal.pt`` in the state directory after an update has counted; None if there are none."""
        return self._export_personal if self._initial_personal else None

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train for the epochs of ``work``. The reported loss does not include the proximal term.

        ``weights`` and the result have the names, shapes and dtypes of `initial_weights`.
        """
        if not self._in_worker:  # a worker does not use the given arrays again, and may not have the memory for a second model
            weights = {name: array.copy() for name, array in weights.items()}
        if (ahead := self.trained_ahead) is not None:
            for name, values in ahead.weights.items():
                np.copyto(weights[name], values, casting="unsafe")
            self._state.update({_PERSONAL + name: value for name, value in ahead.personal.items()})
            return Trained(weights, self.samples(), ahead.loss)
        with self._loaded(weights) as module:
            trained = (self._train_privately if self._private else self._train)(_for_training(module), weights, work)
            if self._context is not None and self._initial_personal:
                self._context.state.update({_PERSONAL + name: value for name, value in from_state(module, self._initial_personal).items()})
            return trained

    def recipe(self) -> Recipe:
        """Describe what `train` would do now."""
        data = self._train_data.get()
        options = {"private": self._private, "keep_optimizer_state": self._keeps_optimizer, "loader_workers": self._loader_workers}
        return Recipe(
            module_factory=self._make_module,
            module=self._own_module,
            unused_module=self._unused_module,
            optimizer_factory=self._make_optimizer,
            forward=self._forward,
            loss=self._loss,
            schedule=self._schedule,
            batch_size=self._batch_size,
            clip_norm=self._clip_norm,
            proximal_mu=self._mu,
            device=self._device,
            shared=None if self._share == "all" else tuple(self._shared(self._own_module())),
            personal=self._personal(),
            samples=len(data),
            data_bytes=data.nbytes if isinstance(data, _Columns) and self._collate is None else None,
            load=partial(self._batches, data),
            unbatchable=next((f"{name}={value}" for name, value in options.items() if value), ""),
        )

    def _train_privately(self, module: nn.Module, weights: Weights, work: Work) -> Trained:
        if work.private is None:
            raise NotPrivateError("this task trains only with differential privacy; set spec.privacy")
        with _unchanged(module, frozen=True):
            return self._train(module, weights, replace(work, seed=secrets.randbits(32)))

    def _train(self, module: nn.Module, weights: Weights, work: Work) -> Trained:
        # After creating the module, which uses random numbers, but only the first time.
        seed_generators(work.seed, self._device)
        masters = MasterWeights(module, weights)
        trainable = {name: masters.of(parameter) for name, parameter in module.named_parameters() if parameter.requires_grad}
        sent = {id(masters.of(tensor)) for name, tensor in _tensors(module).items() if name in weights} if self._mu else set()  # tied too
        base = {name: parameter.detach().clone() for name, parameter in trainable.items() if id(parameter) in sent}
        optimizer = self._make_optimizer(trainable.values())
        defaults = [dict(group) for group in optimizer.param_groups]
        if self._keeps_optimizer:
            _restore_optimizer(optimizer, self._state)
        rates = [group["lr"] for group in defaults]
        batches = work.private or Batches(self.samples(), self._batch_size, work.epochs, work.seed)
        losses = (
            self._backward(module, batches, work.seed)
            if work.private is None
            else self._backward_privately(module, work.private, work.seed)
        )
        optimizer.zero_grad(set_to_none=True)
        loss_sum, samples = torch.zeros((), device=self._device), 0
        for done, (count, loss) in enumerate(losses, 1):
            if self._schedule is not None:
                factor = self._schedule(work.round - 1 + (done - 1) / len(batches))
                for group, rate in zip(optimizer.param_groups, rates, strict=True):
                    group["lr"] = rate * factor
            masters.take_gradients()
            if base:
                _add_proximal_gradient(trainable, base, self._mu)
            if self._clip_norm is not None:
                nn.utils.clip_grad_norm_(trainable.values(), self._clip_norm)
            optimizer.step()
            masters.update_module()
            optimizer.zero_grad(set_to_none=True)
            # The sum stays on the device: reading it would wait for the GPU after each batch.
            loss_sum.add_(loss, alpha=count)
            samples += count
            work.report(done / len(batches))
            if work.superseded():
                break
        if self._keeps_optimizer:
            self._state.update(_optimizer_arrays(optimizer, defaults))
        mean = float(loss_sum) / samples
        tensors = _tensors(module)
        trained = {name: _trained_array(masters.of(tensors[name]), given) for name, given in weights.items()}
        return Trained(trained, self.samples(), mean if math.isfinite(mean) else None)

    def _backward(self, module: nn.Module, batches: Iterable[Any], seed: int) -> Iterator[tuple[int, Tensor | float]]:
        """Compute the gradients of each batch, and yield its size and its loss."""
        for count, batch in self._batches(self._train_data.get(), batches, seed):
            loss = self._loss(*self._forward(module, batch))
            loss.backward()
            yield count, loss.detach().float()

    def _backward_privately(self, module: nn.Module, steps: PrivateSteps, seed: int) -> Iterator[tuple[int, Tensor | float]]:
        """Compute the noisy gradients of each batch, and yield like `_backward`, but reveal no data: the loss is NaN."""
        records = _Records(self._train_data.get(), self._collate, self._device)
        gradients = RecordGradients(module, lambda batch: self._loss(*self._forward(module, batch)), records.load, steps)
        with _unchanged(module, trainable=True):
            # With a collate_fn, padding to the longest record would let one record change the others.
            maximum = gradients.max_microbatch_size() if self._collate is None else 1
        batches, ahead = tee([indices[start : start + maximum] for start in range(0, len(indices), maximum)] for indices in steps)
        loaded = records.prefetch(chain.from_iterable(ahead), self._loader_workers, seed)
        for parts in batches:
            with _unchanged(module, trainable=True):
                gradients.set_gradients(islice(loaded, len(parts)))
            yield steps.batch_size, math.nan

    def eval_samples(self) -> int:
        """Return the number of this worker's validation samples, 0 without ``eval_data``."""
        return 0 if self._eval_data is None else len(self._eval_data)

    def evaluate(self, weights: Weights) -> Evaluated:
        """Return the metrics on the validation data. ``weights`` has the names, shapes and dtypes of `initial_weights`."""
        samples = self.eval_samples()
        if self._eval_data is None or not samples:
            return Evaluated(0)
        seed_generators(0, self._device)
        batches = np.split(np.arange(samples), range(self._eval_batch_size, samples, self._eval_batch_size))
        with self._loaded(weights) as module, torch.no_grad():
            module.eval()
            outputs = ((count, *self._forward(module, batch)) for count, batch in self._batches(self._eval_data.get(), batches, 0))
            return Evaluated(samples, self._metrics.compute(outputs))

    def evaluate_records(self, weights: Weights) -> dict[str, NDArray[np.float64]]:
        """Return the metrics of each validation sample as float64 arrays of shape (eval_samples,); NaN for a sample that raises an error.

        The model sees each sample as a batch of one. ``roc_auc`` has two columns, label and logit.
        ``weights`` has the names, shapes and dtypes of `initial_weights`.
        """
        samples, first_error = self.eval_samples(), None
        if self._eval_data is None:
            return {}
        records = _Records(self._eval_data.get(), self._collate, self._device)
        values: dict[str, NDArray[np.float64]] = {}
        with self._loaded(weights) as module, torch.no_grad(), _unchanged(module, trainable=True, frozen=True):
            module.eval()
            for index, batch in records.prefetch(list(np.arange(samples).reshape(-1, 1)), self._loader_workers, secrets.randbits(32)):
                try:
                    metrics = self._metrics.of_record(*self._forward(module, records.load(index) if batch is None else batch))
                    for name, value in metrics.items():
                        if name not in values:
                            values[name] = np.full((samples, *np.shape(value)), np.nan)
                        values[name][index] = value
                except Exception as error:  # noqa: BLE001 - any error would tell the coordinator that the record exists
                    first_error = first_error or error
        if first_error is not None and self._context is not None:
            self._context.log(f"skipped a validation record: {describe_error(first_error)}: {first_error}")
        return values

    def _own_module(self) -> nn.Module:
        """Return this worker's module, which is created when it is first needed."""
        if self._module is None:
            seed_generators(self._seed, self._device)
            module = self._module = self._new_module().to(self._device)
            if self._context is not None and self._share != "all":
                if (exported := self._context.state_dir / _PERSONAL_FILE).exists():  # of an earlier job
                    module.load_state_dict(torch.load(exported, map_location=self._device, weights_only=True), strict=False)
                tensors = _tensors(module)
                shared, frozen = {id(tensors[name]) for name in self._shared(module)}, _frozen(module)
                personal = [name for name, tensor in tensors.items() if id(tensor) not in shared and name not in frozen]
                self._initial_personal = from_state(module, personal)
                if personal and self._context.evaluate_only and not exported.exists():
                    log_event("personal_untrained", at="warning", tensors=_some(personal), missing=str(exported))
        return self._module

    def _unused_module(self) -> nn.Module:
        if not self._module_is_used:
            return _for_training(self._own_module())
        seed_generators(self._seed, self._device)
        return _for_training(self._new_module().to(self._device))

    def _new_module(self) -> nn.Module:
        """Create a module whose memory is returned to the system when it is freed."""
        _map_blocks(1 << 20)
        module = self._make_module()
        largest = max(
            (tensor.numel() * tensor.element_size() for tensor in module.parameters()), default=0
        )  # Debian's PyTorch has no nbytes
        _map_blocks(largest if largest >= 16 << 20 else 32 << 20)  # gradients of large parameters, too
        return module

    @contextmanager
    def _loaded(self, weights: Weights) -> Iterator[nn.Module]:
        """Yield this worker's module with these weights loaded.

        On a CPU, the parameters share memory with the given arrays inside the block, so a large model is never held twice.
        """
        module, self._module_is_used = self._own_module(), True
        tensors = _tensors(module)
        if self._share != "all":
            shared = self._shared(module)
            given = {id(tensors[name]) for name in weights if name in tensors}
            missing, other = {name for name in shared if id(tensors[name]) not in given}, weights.keys() - set(shared)
            if missing or other:
                raise TaskSetupError(
                    f"share={self._share!r} does not fit the given weights; missing: {_some(missing)}; not shared: {_some(other)}"
                )
        bound = [(tensors[name], array) for name, array in weights.items() if isinstance(tensors.get(name), nn.Parameter)]
        bound = [(tensor, array) for tensor, array in bound if tensor.device.type == "cpu" and tensor.shape == array.shape]
        for tensor, array in bound:
            tensor.data = torch.from_numpy(array if array.flags.carray else array.copy()).to(tensor.dtype)
        try:
            to_state(module, {**self._personal(), **weights}, partial=self._share != "all")
            yield module
        finally:
            for tensor, _ in bound:
                tensor.data = _placeholder(tensor.dtype, tensor.shape)

    def _shared(self, module: nn.Module) -> list[str]:
        """Return the names of the tensors that are sent."""
        tensors, share = _tensors(module), self._share
        if callable(share):
            names = [name for name, value in tensors.items() if share(name, value)]
        elif share == "all" or share == "trainable":  # noqa: PLR1714 - may be a list
            names = [name for name, value in tensors.items() if share == "all" or value.requires_grad]
        else:
            patterns = [share] if isinstance(share, str) else share
            names = [name for name in tensors if any(fnmatchcase(name, pattern) for pattern in patterns)]
        if not names:
            raise TaskSetupError(f"share={share!r} fits none of the module's tensors: {_some(tensors)}")
        return names

    def _personal(self) -> Weights:
        """Return the tensors that are neither shared nor frozen, as of the last update that counted."""
        return {name: self._state.get(_PERSONAL + name, initial) for name, initial in self._initial_personal.items()}

    def _export_personal(self, _round: int) -> None:
        assert self._context is not None
        path, tensors = self._context.state_dir / _PERSONAL_FILE, _tensors(self._own_module())
        new = path.with_suffix(".new")
        torch.save({name: torch.tensor(value, dtype=tensors[name].dtype) for name, value in self._personal().items()}, new)
        new.replace(path)

    def _batches(self, data: Any, batches: Iterable[Any], seed: int) -> Iterator[tuple[int, Any]]:
        """Yield the number of samples of each batch, and the batch on the device."""
        batches = list(batches)
        loaded: Iterable[Any]
        if isinstance(data, _Columns) and self._collate is None:
            loaded = map(data.__getitem__, batches)  # a DataLoader would collect the samples one by one
        else:
            # Use a separate generator. A DataLoader draws a seed for its processes, and using the global generator would affect training.
            loaded = DataLoader(
                data,
                batch_sampler=[indices.tolist() for indices in batches],
                collate_fn=self._collate,
                num_workers=self._loader_workers,
                generator=torch.Generator().manual_seed(seed),
            )
        for indices, batch in zip(batches, loaded, strict=True):
            yield len(indices), _to_device(batch, self._device)
            report_progress()


@cache
def _placeholder(dtype: torch.dtype, shape: torch.Size) -> Tensor:
    """Return a tensor of this shape that takes no memory."""
    return torch.zeros((), dtype=dtype).expand(shape)


class _Columns:
    """Samples in memory: tensors, by position or name, with the samples along the first axis."""

    def __init__(self, columns: Mapping[str, Any] | Sequence[Any]) -> None:
        self._named = isinstance(columns, Mapping)
        items = columns.items() if isinstance(columns, Mapping) else enumerate(columns)
        self._columns = {name: torch.as_tensor(column) for name, column in items}
        lengths = {name: len(column) for name, column in self._columns.items()}
        if len(set(lengths.values())) > 1:
            raise TaskSetupError("the tensors of a dataset have different numbers of samples", str(lengths))

    @classmethod
    def join(cls, parts: Sequence[Any]) -> _Columns | None:
        """Return the samples of all parts, if all are in memory and their samples have the same shapes."""
        if not all(isinstance(part, cls) for part in parts):
            return None
        columns = {name: [part._columns[name] for part in parts] for name in parts[0]._columns}  # noqa: SLF001 - of the same class
        if any(len({tensor.shape[1:] for tensor in tensors}) > 1 for tensors in columns.values()):
            return None
        joined = {name: torch.cat(tensors) for name, tensors in columns.items()}
        return cls(joined if parts[0]._named else list(joined.values()))  # noqa: SLF001 - as above

    @property
    def nbytes(self) -> int:
        return sum(column.numel() * column.element_size() for column in self._columns.values())

    def __len__(self) -> int:
        return len(next(iter(self._columns.values())))

    def __getitem__(self, indices: Any) -> Any:
        indices = torch.as_tensor(indices)  # PyTorch takes several times as long with an array
        batch = {name: column[indices] for name, column in self._columns.items()}
        return batch if self._named else tuple(batch.values())


class _Records(Dataset):  # type: ignore[type-arg]  # its items are batches of any type
    """Loads the records of a private task, so that one which cannot be loaded does not end the training."""

    def __init__(self, data: Any, collate: Callable[[list[Any]], Any] | None, device: torch.device) -> None:
        self._data, self._collate, self._device = data, collate, device
        self._in_memory = isinstance(data, _Columns) and collate is None

    def load(self, indices: Any) -> Any:
        """Return records as a batch on the device."""
        return _to_device(self._read(indices), self._device)

    def prefetch(self, parts: Iterable[Any], workers: int, seed: int) -> Iterator[tuple[Any, Any]]:
        """Yield the indices of each part, and its batch on the device, or None if loading it raises an error."""
        parts, ahead = tee(parts)
        loaded: Iterable[Any] = map(self.__getitem__, ahead)
        if workers and not self._in_memory:
            generator = torch.Generator().manual_seed(seed)
            loaded = DataLoader(self, batch_size=None, sampler=ahead, collate_fn=_as_is, num_workers=workers, generator=generator)
        for indices, batch in zip(parts, loaded, strict=True):
            yield indices, _to_device(batch, self._device)

    def __getitem__(self, indices: Any) -> Any:
        try:
            return self._read(indices)
        except Exception:  # noqa: BLE001 - `load` raises it again for the record that causes it
            return None

    def _read(self, indices: Any) -> Any:
        if self._in_memory:
            return self._data[indices]
        records = [self._data[index] for index in indices.tolist()]
        if len(records) > 1 and len(set(map(_types, records))) > 1:  # collating would convert some, or drop their keys
            raise TypeError("the records have different types")
        return (self._collate or default_collate)(records)


def _types(record: Any) -> Hashable:
    """Return the structure of a record, with the type and dtype of each part."""
    if isinstance(record, Mapping):
        return type(record), tuple((name, _types(part)) for name, part in record.items())
    return type(record), tuple(map(_types, record)) if isinstance(record, (tuple, list)) else getattr(record, "dtype", None)


def _as_is(batch: Any) -> Any:
    return batch


class _LazyData:
    """Training or validation data, created when it is first needed."""

    def __init__(self, source: Data | Callable[[], Data]) -> None:
        self._source = source
        self._data: Any = None

    def get(self) -> Any:
        if self._data is None:
            data = self._source() if callable(self._source) else self._source
            if isinstance(data, TensorDataset):
                data = data.tensors
            parts = list(data.values()) if isinstance(data, Mapping) else data if isinstance(data, (tuple, list)) else []
            in_memory = isinstance(data, tuple) or (parts and all(isinstance(part, (Tensor, np.ndarray)) for part in parts))
            self._data = _Columns(data) if in_memory else data
        return self._data

    def __len__(self) -> int:
        try:
            return len(self.get())
        except TypeError as error:
            raise TaskSetupError(f"the dataset {type(self._data).__name__} has no length; use one with __len__ and __getitem__") from error


class _ModuleWeights(dict[str, "NDArray[Any]"]):
    """Weights that know which of them the optimizer does not train, so that a task need not implement ``roles``."""

    roles: Mapping[str, str]


def from_state(module: nn.Module, names: Iterable[str] | None = None) -> Weights:
    """Return copies of a module's parameters and buffers as numpy arrays.

    If ``initial_weights`` returns this dict, buffers are marked as statistics and frozen parameters as constants, so that clipping and
    server optimizers leave them alone.

    Parameters
    ----------
    module : nn.Module
    names : iterable of str, optional
        Keys of ``module.state_dict()``. By default, all of them.

    Returns
    -------
    dict of ndarray
        Each array has the shape and dtype of its tensor, except that bfloat16 becomes float32.

    Raises
    ------
    ValueError
        The module has extra state that is not a tensor.
    """
    tensors = _tensors(module)
    chosen = {name: tensors[name] for name in (tensors if names is None else names)}
    weights = _ModuleWeights({name: np.array(_array(tensor)) for name, tensor in chosen.items()})
    # A module without any trainable parameter is updated by hand, or is only frozen for the moment.
    trains = any(tensor.requires_grad for tensor in tensors.values())
    weights.roles = {name: role for name, role in _roles(chosen).items() if trains or role != "constant"}
    return weights


def _roles(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    untrained = {name: tensor for name, tensor in tensors.items() if not tensor.requires_grad}
    return {name: "constant" if isinstance(tensor, nn.Parameter) else "statistic" for name, tensor in untrained.items()}


def to_state(module: nn.Module, weights: Weights, *, partial: bool = False) -> None:
    """Copy arrays to a module's parameters and buffers, converted to their dtypes.

    Of tensors that are tied, such as the input and output embeddings of a language model, one is enough.

    Parameters
    ----------
    module : nn.Module
    weights : dict of ndarray
        By key of ``module.state_dict()``, each of the shape of that tensor.
    partial : bool
        Whether other tensors may be missing; they keep their values.

    Raises
    ------
    ValueError
        Names or shapes differ from the module's; the message lists them.
    """
    # PyTorch has no read-only tensors and warns about read-only arrays, so copy those.
    arrays = {name: array if array.flags.writeable else array.copy() for name, array in weights.items()}
    state = {name: torch.from_numpy(np.ascontiguousarray(array).reshape(array.shape)) for name, array in arrays.items()}
    tensors = _tensors(module)
    given = {id(tensors[name]): value for name, value in state.items() if name in tensors}
    tied = {name: given[id(tensor)] for name, tensor in tensors.items() if id(tensor) in given}
    for name, value in state.items():
        if name in tensors and not nn.parameter.is_lazy(tensors[name]) and value.shape != tensors[name].shape:
            raise TaskSetupError(f"tensor {name!r} has the shape {list(value.shape)}, but the module expects {list(tensors[name].shape)}")
    missing, unexpected = module.load_state_dict({**tied, **state}, strict=False)
    if unexpected or (missing and not partial):
        problems = f"missing: {_some([] if partial else missing)}; unexpected: {_some(unexpected)}"
        raise TaskSetupError(f"the weights do not match the tensors of {type(module).__name__}; {problems}")


def _map_blocks(size: int) -> None:
    """Let glibc return blocks of ``size`` bytes or more to the system when they are freed, and keep smaller ones for the next batch.

    Without this, it keeps memory of a model that is no longer needed, and returns some of every batch, which makes training slower.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # other C libraries have none
        mallopt(-3, min(size, 32 << 20))  # M_MMAP_THRESHOLD
        mallopt(-1, 64 << 20)  # M_TRIM_THRESHOLD


def _array(tensor: Tensor) -> NDArray[Any]:
    """Return a tensor as an array, with the same memory if possible."""
    tensor = tensor.detach().cpu()
    return (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy()


def _trained_array(tensor: Tensor, given: NDArray[Any]) -> NDArray[Any]:
    """Return a tensor as an array that later training does not modify, or the given array if it was trained in place."""
    if not isinstance(tensor, nn.Parameter):
        return np.array(_array(tensor))  # a buffer shares memory with the module
    alike = given.flags.carray and tensor.shape == given.shape and tensor.is_contiguous()
    in_place = alike and tensor.data_ptr() == torch.from_numpy(given).data_ptr()
    return given if in_place else _array(tensor).astype(given.dtype, copy=False)  # the master weights of float16 are wider


def _tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's parameters and buffers themselves, by their names in ``state_dict``."""
    tensors = module.state_dict(keep_vars=True)
    for name, value in tensors.items():
        if not isinstance(value, Tensor):
            raise TaskSetupError(
                f"{type(module).__name__}.state_dict() has {name!r} of type {type(value).__name__}; only tensors can be averaged"
            )
    return tensors


def _frozen_modules(module: nn.Module, name: str = "") -> dict[str, nn.Module]:
    """Return the largest parts of a module whose parameters are all frozen, by name prefix."""
    parameters = list(module.parameters())
    if parameters and not any(parameter.requires_grad for parameter in parameters):
        return {name: module}
    parts = (_frozen_modules(child, f"{name}{child_name}.") for child_name, child in module.named_children())
    return {key: value for part in parts for key, value in part.items()}


def _for_training(module: nn.Module) -> nn.Module:
    """Put a module into training mode, but not its frozen parts: a BatchNorm would keep updating its statistics."""
    module.train()
    if not all(parameter.requires_grad for parameter in module.parameters()):
        for part in _frozen_modules(module).values():
            part.eval()
    return module


def _frozen(module: nn.Module) -> set[str]:
    """Return the names of frozen parameters, and of the buffers of parts that are frozen."""
    parts = tuple(_frozen_modules(module))
    return {
        name
        for name, value in _tensors(module).items()
        if (isinstance(value, nn.Parameter) and not value.requires_grad) or (parts and name.startswith(parts))
    }


def _some(names: Iterable[str]) -> str:
    """Return up to five names for a message."""
    ordered = sorted(names)
    return ", ".join(ordered[:5]) + (f" and {len(ordered) - 5} more" if len(ordered) > 5 else "") or "none"


def hash_tensors(tensors: Mapping[str, Tensor]) -> str:
    """Return a hash of the names, shapes, dtypes and values of tensors."""
    digest = xxhash.xxh3_128()
    for name, tensor in tensors.items():
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)} ".encode())
        digest.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


@contextmanager
def _unchanged(module: nn.Module, *, trainable: bool = False, frozen: bool = False) -> Iterator[None]:
    """Raise `NotPrivateError` if the block changes the module's trainable parameters, or its frozen ones and its buffers."""

    def hashes() -> set[tuple[str, str]]:
        tensors = chain(module.named_buffers(), module.named_parameters())
        return {(name, hash_tensors({name: tensor})) for name, tensor in tensors if (trainable if tensor.requires_grad else frozen)}

    before = hashes()
    yield
    if changed := {name for name, _ in hashes() ^ before}:
        raise NotPrivateError(f"the model changes tensors without noise: {_some(changed)}; only the optimizer may change a tensor")


def _forward(module: nn.Module, batch: Any) -> tuple[Any, Any]:
    if isinstance(batch, Mapping):
        return module(**batch), batch
    if isinstance(batch, Tensor):
        return module(batch), batch
    *inputs, target = batch
    return module(*(inputs or [target])), target


def _own_loss(output: Any, _target: Any) -> Tensor:
    loss: Tensor = output["loss"]
    return loss


def _to_device(value: Any, device: torch.device) -> Any:
    """Return a batch, or a loss with its class weights, on a device."""
    if hasattr(value, "to"):
        return value.to(device)
    if isinstance(value, partial):
        return partial(value.func, *_to_device(value.args, device), **_to_device(value.keywords, device))
    if isinstance(value, Mapping):
        return {name: _to_device(part, device) for name, part in value.items()}
    if isinstance(value, (tuple, list)):
        return [_to_device(part, device) for part in value]
    return value


def _default_device(index: int) -> str:
    """Return a GPU if there is one. Workers on a machine are assigned to several GPUs round-robin."""
    return f"cuda:{index % torch.cuda.device_count()}" if torch.cuda.is_available() else "cpu"


def seed_generators(seed: int, device: torch.device) -> None:
    """Seed the generators of PyTorch, numpy and Python, which modules and data transforms use."""
    # Without a GPU, `torch.manual_seed` takes as long as a small batch: it keeps the traceback of each call, in case one appears.
    (torch.default_generator if device.type == "cpu" else torch).manual_seed(seed)
    np.random.seed(seed)  # noqa: NPY002 - what transformations of data draw from
    random.seed(seed)


def _optimizer_arrays(optimizer: torch.optim.Optimizer, defaults: Sequence[Mapping[str, Any]]) -> Weights:
    """Return an optimizer's state, and what it has changed in its parameter groups, named ``optimizer/PART/INDEX/KIND/KEY``."""
    saved, arrays = optimizer.state_dict(), {}
    changed = {
        index: {key: value for key, value in group.items() if key not in {"params", "lr"} and value is not defaults[index].get(key)}
        for index, group in enumerate(saved["param_groups"])
    }
    for part, entries in (("state", saved["state"]), ("param_groups", changed)):
        for index, values in entries.items():
            for key, value in values.items():
                if isinstance(value, Tensor):
                    dense = value.to_dense() if value.is_sparse else value
                    arrays[f"{_OPTIMIZER}{part}/{index}/tensor/{key}"] = _array(dense)
                elif isinstance(value, (int, float)):
                    arrays[f"{_OPTIMIZER}{part}/{index}/number/{key}"] = np.array(value)
                elif value is not None and (part == "state" or value != defaults[index].get(key)):
                    kind = f"{type(optimizer).__name__} has {key!r} of type {type(value).__name__}"
                    raise TaskSetupError(f"keep_optimizer_state can keep only tensors and numbers, but {kind}")
    return arrays


def _restore_optimizer(optimizer: torch.optim.Optimizer, state: Weights) -> None:
    """Load what `_optimizer_arrays` has returned, and remove it from ``state``, so that it is not held twice."""
    saved = optimizer.state_dict()
    names = [name for name in state if name.startswith(_OPTIMIZER)]
    for name in names:
        _, part, index, kind, key = name.split("/", 4)
        values = saved[part].setdefault(int(index), {}) if part == "state" else saved[part][int(index)]
        array = state.pop(name)
        values[key] = torch.tensor(array) if kind == "tensor" else array.item()
    if names:
        optimizer.load_state_dict(saved)


def _add_proximal_gradient(trainable: Mapping[str, nn.Parameter], base: Mapping[str, Tensor], mu: float) -> None:
    """Add the gradient of mu/2 * |w - base|^2."""
    with torch.no_grad():
        for name, start in base.items():
            parameter = trainable[name]
            if parameter.grad is not None:
                parameter.grad.add_(parameter - start, alpha=mu)


def _threads(text: str) -> int:
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise TaskSetupError(f"invalid FEDCORE_TORCH_THREADS {text!r}; use a whole number of at least 1")
