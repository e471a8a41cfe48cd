"""A complete task from a PyTorch module, an optimizer, a loss and data.

On a CPU, training with the same weights, seed, data and number of threads gives the same bytes.
``FEDCORE_TORCH_THREADS`` sets the number of threads. The default is 1, because several workers may
share a machine.
"""

from __future__ import annotations

import ctypes
import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader

from fedcore._util.process.log import log_event
from fedcore.tasks.batches import Batches
from fedcore.tasks.errors import NotPrivateError, TaskSetupError
from fedcore.tasks.progress import report_progress
from fedcore.tasks.seeds import publicly_seeded, restore_secret_seed, seed_generators
from fedcore.tasks.task import Evaluated, Trained, Weights, Work, current_context
from fedcore.tasks.torch.data import Data, LazyData, TensorColumns, to_device
from fedcore.tasks.torch.metrics import BatchMetrics, MetricsOption
from fedcore.tasks.torch.precision import MasterWeights
from fedcore.tasks.torch.sharing import FrozenTensors, Share, TensorSharing
from fedcore.tasks.torch.state import (
    for_training,
    from_state,
    list_names,
    named_tensors,
    tensor_roles,
    to_array,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from numpy.typing import NDArray


_PERSONAL, _PERSONAL_FILE = "personal/", "personal.pt"
_OPTIMIZER = "optimizer/"


class Recipe(NamedTuple):
    """How a `TorchTask` trains in this round, so that a simulation can train many at once.

    Most fields are its arguments.
    """

    module_factory: Callable[[], nn.Module]
    module: Callable[[], nn.Module]
    """Returns the task's own module."""
    unused_module: Callable[[], nn.Module]
    """Returns a module in training mode that has never computed anything, and so has cached
    nothing."""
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
    """Size of the training data if it consists of tensors, from which batches are taken without the
    user's code."""
    load: Callable[[Iterable[Any], int], Iterator[tuple[int, Any]]]
    """Given the indices of batches and a seed, yields the number of samples of each, and the
    batch."""
    unbatchable: str
    """An argument that only training in turn supports, if the task has one."""

    def objective(self, module: nn.Module, batch: Any) -> Tensor:
        """Return the loss of a batch as a float scalar, of shape ()."""
        return self.loss(*self.forward(module, batch))


class TrainedAhead(NamedTuple):
    """The result of a `Recipe`: the shared tensors that may have changed, the personal ones, and
    the mean loss.
    """

    weights: Weights
    personal: Weights
    loss: float


class TorchTask:
    """Trains and evaluates a PyTorch module.

    Each round starts with a new optimizer, so only the weights are kept from round to round, unless
    ``keep_optimizer_state`` is set. For parameters in bfloat16 or float16, the optimizer updates
    float32 master weights, so that small steps are not rounded away.

    Parameters
    ----------
    module : callable () -> nn.Module
        Creates the model. PyTorch's generator is seeded from the job's seed first, so that all
        workers create the same one.
    optimizer : callable (parameters) -> Optimizer
        Creates the optimizer for the trainable parameters:
        ``lambda p: torch.optim.SGD(p, lr=0.1)``.
    loss : callable (output, target) -> scalar Tensor, or None
        Mean loss of a batch. None: the model computes it, as Hugging Face models do:
        ``output["loss"]``.
    train_data : Data, callable () -> Data, or None
        This worker's training data. A callable is called when the data is first needed. None: the
        worker only evaluates.
    eval_data : Data, callable () -> Data, or None
        This worker's validation data, used to evaluate the global model.
    batch_size : int
        Number of samples per training batch.
    eval_batch_size : int or None
        Number of samples per validation batch. None: ``batch_size``.
    collate_fn : callable (samples) -> batch, or None
        Merges samples into a batch, as in `torch.utils.data.DataLoader`, for example to pad texts
        of varying length.
    forward : callable (module, batch) -> (output, target), or None
        Applies the model to a batch on its device, for training and evaluation. Use
        ``torch.autocast`` here. None: for a batch (input, ..., target) the output is
        ``module(input, ...)``; for a mapping it is ``module(**batch)``, and the target is the
        mapping; for a single tensor, the tensor is input and target.
    share : "all", "trainable", patterns, or callable (name, tensor) -> bool
        Which tensors of the module's ``state_dict`` are sent and averaged: all; all that training
        changes, which are the trainable parameters and the buffers outside frozen parts, as for
        adapters on a frozen model; or those whose name matches a pattern, such as ``"encoder.*"``.
        The others stay with the worker. Frozen ones must be the same on all workers and must not
        change, which is checked; the rest is personal, kept in ``context.state``, and exported to
        ``personal.pt`` in ``context.state_dir``.
    schedule : callable (rounds) -> float, or None
        Learning rate multiplier as a function of completed rounds, which is fractional within a
        round: ``lambda rounds: 0.98**rounds``.
    keep_optimizer_state : bool
        Keep the optimizer's state, such as Adam's moments, from round to round, as DiLoCo does. It
        is stored in ``context.state``, so it survives restarts, and a round whose update does not
        count leaves no trace. It never leaves the worker. Change the learning rate with
        ``schedule``.
    clip_norm : float or None
        Clip each batch's gradient to this L2 norm.
    proximal_mu : float
        If positive, use FedProx: each step adds the gradient of mu/2 * |w - w_global|^2, which
        keeps the weights near the global model.
    metrics : list of str, mapping, torchmetrics object, callable, or None
        What to evaluate besides the loss. Names such as ``["roc_auc", "f1"]`` select the pooled
        metrics of `fedcore.metrics`. A mapping gives each metric a name; its values are such names,
        torchmetrics objects, or functions that return the `fedcore.metrics.Statistic` of a batch. A
        single function is called once, with the outputs and targets of all batches concatenated on
        the CPU, and replaces the loss. None: the accuracy of a classifier, if its output and
        targets are unambiguous. See docs/guides/evaluation.md.
    device : str or None
        Device of the model. None: a GPU if PyTorch finds one, otherwise the CPU. Workers on one
        machine are assigned to its GPUs round-robin.
    loader_workers : int
        Number of subprocesses for data loading; 0 loads them in this process.

    Raises
    ------
    TaskSetupError
        ``FEDCORE_TORCH_THREADS`` or ``metrics`` is invalid. The module and the data are checked
        when they are first used.

    See Also
    --------
    PrivateTorchTask : The same with differential privacy.

    References
    ----------
    Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, Federated Optimization in Heterogeneous
    Networks, MLSys 2020, arXiv:1812.06127, section 3.

    Examples
    --------
    >>> import torch
    >>> from fedcore.tasks import TorchTask, Work
    >>> inputs = torch.linspace(-1, 1, 64).reshape(64, 1)
    >>> task = TorchTask(
    ...     module=lambda: torch.nn.Linear(1, 1),
    ...     optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.5),
    ...     loss=torch.nn.MSELoss(),
    ...     train_data=(inputs, 3 * inputs),
    ... )
    >>> trained = task.train(task.initial_weights(seed=0), Work(epochs=20, seed=0, round=1))
    >>> round(trained.weights["weight"].item(), 2)
    3.0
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
    ) -> None:
        torch.set_num_threads(_threads(os.environ.get("FEDCORE_TORCH_THREADS", "1")))
        context = current_context()
        self._in_worker = context is not None
        self._seed = 0 if context is None else context.seed
        self._context = context
        self._initial_personal: Weights = {}
        """The personal tensors before the first round."""
        self._device = torch.device(
            device or _default_device(0 if context is None else context.index)
        )
        self._make_module = module
        self._make_optimizer = optimizer
        self._loss = _own_loss if loss is None else to_device(loss, self._device)
        self._train_data = LazyData([] if train_data is None else train_data)
        self._eval_data = None if eval_data is None else LazyData(eval_data)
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
        self._module: nn.Module | None = None
        self._sharing: TensorSharing
        self._frozen: FrozenTensors
        """This and the sharing are set when the module is created."""
        self._module_is_used = False
        self._roles: dict[str, str] = {}
        self.trained_ahead: TrainedAhead | None = None
        """Set by a batched simulation while it calls `train`, which then only has to hand over this
        result."""

    def samples(self) -> int:
        """Return the number of this worker's training samples."""
        return len(self._train_data)

    def pool(self, others: Sequence[TorchTask]) -> None:
        """Add the training data of other tasks to this one's, for the pooled baseline.

        Parameters
        ----------
        others : sequence of TorchTask
            The tasks of the other clients. They are not modified.
        """
        parts = [task._train_data.get() for task in (self, *others)]  # noqa: SLF001 - of the same class
        self._train_data = LazyData(TensorColumns.join(parts) or ConcatDataset(parts))

    def fingerprint(self) -> str:
        """Return a hash of the frozen tensors that are not shared; an empty string if there are
        none.
        """
        if self._share == "all":
            return ""
        self._own_module()
        return self._frozen.fingerprint

    def initial_weights(self, seed: int) -> Weights:
        """Create a new module, and return its shared tensors.

        Parameters
        ----------
        seed : int
            Seeds the generators of PyTorch, numpy and Python before the module is created.

        Returns
        -------
        dict of str to ndarray
            Names, shapes and dtypes are those of the module's ``state_dict``, except that bfloat16
            becomes float32.

        Raises
        ------
        TaskSetupError
            ``share`` selects no tensor, or the module has extra state that is not a tensor.
        """
        module = self._new_module(seed)
        tensors, shared = named_tensors(module), TensorSharing(module, self._share).sent
        self._roles = tensor_roles({name: tensors[name] for name in shared})
        return {name: to_array(tensors[name]) for name in shared}

    def roles(self) -> Mapping[str, str]:
        """Return the roles of frozen parameters and of buffers."""
        return self._roles

    @property
    def accepted(self) -> Callable[[int], None] | None:
        """Writes the personal tensors to ``personal.pt`` in the state directory after an update has
        counted; None if there are none.
        """
        return self._export_personal if self._initial_personal else None

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train the module on ``train_data``.

        Parameters
        ----------
        weights : dict of str to ndarray
            The global model, with the names, shapes and dtypes of `initial_weights`. A worker lets
            training overwrite these arrays. Outside of a worker, they are copied.
        work : Work
            The number of epochs, the seed and the round.

        Returns
        -------
        Trained
            The trained weights, the number of samples, and the mean loss without the proximal term,
            or None if it is not finite.

        Raises
        ------
        TaskSetupError
            ``weights`` does not match the module's shared tensors, or training has changed a frozen
            tensor that is not shared.
        """
        # A worker does not use the given arrays again, and may not have the memory for a second
        # model.
        if not self._in_worker:
            weights = {name: array.copy() for name, array in weights.items()}
        if (ahead := self.trained_ahead) is not None:
            for name, values in ahead.weights.items():
                np.copyto(weights[name], values, casting="unsafe")
            self._state.update({_PERSONAL + name: value for name, value in ahead.personal.items()})
            return Trained(weights, self.samples(), ahead.loss)
        with self._loaded(weights) as module:
            trained = self._train(for_training(module), weights, work)
            self._frozen.check()
            if self._context is not None and self._initial_personal:
                self._context.state.update(
                    {
                        _PERSONAL + name: value
                        for name, value in from_state(module, self._initial_personal).items()
                    }
                )
            return trained

    def recipe(self) -> Recipe:
        """Return the settings that `train` would use now.

        Only the batched simulation needs them.
        """
        data = self._train_data.get()
        options = {
            "keep_optimizer_state": self._keeps_optimizer,
            "loader_workers": self._loader_workers,
        }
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
            shared=None if self._share == "all" else self._sent_names(),
            personal=self._personal(),
            samples=len(data),
            data_bytes=data.nbytes
            if isinstance(data, TensorColumns) and self._collate is None
            else None,
            load=partial(self._batches, data),
            unbatchable=next((f"{name}={value}" for name, value in options.items() if value), ""),
        )

    def _train(self, module: nn.Module, weights: Weights, work: Work) -> Trained:
        # After creating the module, which uses random numbers, but only the first time.
        if work.private is not None or not restore_secret_seed():
            seed_generators(work.seed)
        masters = MasterWeights(module, weights)
        trainable = {
            name: masters.of(parameter)
            for name, parameter in module.named_parameters()
            if parameter.requires_grad
        }
        sent = (
            {
                id(masters.of(tensor))
                for name, tensor in named_tensors(module).items()
                if name in weights
            }
            if self._mu
            else set()
        )  # tied too
        base = {
            name: parameter.detach().clone()
            for name, parameter in trainable.items()
            if id(parameter) in sent
        }
        optimizer = self._make_optimizer(trainable.values())
        defaults = [dict(group) for group in optimizer.param_groups]
        if self._keeps_optimizer:
            _restore_optimizer(optimizer, self._state)
        rates = [group["lr"] for group in defaults]
        steps, losses = self._steps(module, work)
        optimizer.zero_grad(set_to_none=True)
        loss_sum, samples = torch.zeros((), device=self._device), 0
        for done, (count, loss) in enumerate(losses, 1):
            if self._schedule is not None:
                factor = self._schedule(work.round - 1 + (done - 1) / steps)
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
            work.report(done / steps)
            if work.superseded():
                break
        if self._keeps_optimizer:
            self._state.update(_optimizer_arrays(optimizer, defaults))
        mean = float(loss_sum) / samples
        tensors = named_tensors(module)
        trained = {
            name: _trained_array(masters.of(tensors[name]), given)
            for name, given in weights.items()
        }
        return Trained(trained, self.samples(), mean if math.isfinite(mean) else None)

    def _steps(
        self, module: nn.Module, work: Work
    ) -> tuple[int, Iterator[tuple[int, Tensor | float]]]:
        """Return the number of optimizer steps, and an iterator that computes the gradients of
        each, like `_backward`.
        """
        if work.private is not None:
            raise NotPrivateError("TorchTask adds no noise; use PrivateTorchTask")
        batches = Batches(self.samples(), self._batch_size, work.epochs, work.seed)
        return len(batches), self._backward(module, batches, work.seed)

    def _backward(
        self, module: nn.Module, batches: Iterable[Any], seed: int
    ) -> Iterator[tuple[int, Tensor | float]]:
        """Compute the gradients of each batch, and yield its size and its loss."""
        for count, batch in self._batches(self._train_data.get(), batches, seed):
            loss = self._loss(*self._forward(module, batch))
            loss.backward()
            yield count, loss.detach().float()

    def eval_samples(self) -> int:
        """Return the number of this worker's validation samples, 0 without ``eval_data``."""
        return 0 if self._eval_data is None else len(self._eval_data)

    def evaluate(self, weights: Weights) -> Evaluated:
        """Compute the loss and the metrics on ``eval_data``.

        Parameters
        ----------
        weights : dict of str to ndarray
            The model to evaluate, with the names, shapes and dtypes of `initial_weights`.

        Returns
        -------
        Evaluated
            The number of validation samples and the metrics; 0 samples and no metrics without
            ``eval_data``.

        Raises
        ------
        TaskSetupError
            ``weights`` does not match the module's shared tensors, or a metric does not fit the
            module's output.
        """
        samples = self.eval_samples()
        if self._eval_data is None or not samples:
            return Evaluated(0)
        batches = np.split(
            np.arange(samples), range(self._eval_batch_size, samples, self._eval_batch_size)
        )
        with self._loaded(weights) as module, torch.no_grad():
            seed_generators(0)  # after the module has been created, as in `_train`
            module.eval()
            outputs = (
                (count, *self._forward(module, batch))
                for count, batch in self._batches(self._eval_data.get(), batches, 0)
            )
            return Evaluated(samples, self._metrics.compute(outputs))

    def _own_module(self) -> nn.Module:
        """Return this worker's module, which is created when it is first needed."""
        if self._module is None:
            module = self._new_module(self._seed).to(self._device)
            self._sharing = TensorSharing(module, self._share)
            if self._context is not None and self._share != "all":
                # Of an earlier job.
                if (exported := self._context.state_dir / _PERSONAL_FILE).exists():
                    module.load_state_dict(
                        torch.load(exported, map_location=self._device, weights_only=True),
                        strict=False,
                    )
                personal = self._sharing.personal
                self._initial_personal = from_state(module, personal)
                if personal and self._context.evaluate_only and not exported.exists():
                    log_event(
                        "personal_untrained",
                        at="warning",
                        tensors=list_names(personal),
                        missing=str(exported),
                    )
            self._module, self._frozen = module, FrozenTensors(module, self._sharing.frozen)
        return self._module

    def _unused_module(self) -> nn.Module:
        if not self._module_is_used:
            return for_training(self._own_module())
        return for_training(self._new_module(self._seed).to(self._device))

    def _new_module(self, seed: int) -> nn.Module:
        """Create a module whose memory is returned to the system when it is freed."""
        _map_blocks(1 << 20)
        with publicly_seeded(seed):
            module = self._make_module()
        largest = max((tensor.nbytes for tensor in module.parameters()), default=0)
        # Gradients of large parameters, too.
        _map_blocks(largest if largest >= 16 << 20 else 32 << 20)
        return module

    @contextmanager
    def _loaded(self, weights: Weights) -> Iterator[nn.Module]:
        """Yield this worker's module with these weights loaded.

        On a CPU, the parameters share memory with the given arrays inside the block, so a large
        model is never held twice.
        """
        module, self._module_is_used = self._own_module(), True
        tensors = named_tensors(module)
        bound = [
            (tensors[name], array)
            for name, array in weights.items()
            if isinstance(tensors.get(name), nn.Parameter)
        ]
        bound = [
            (tensor, array)
            for tensor, array in bound
            if tensor.device.type == "cpu" and tensor.shape == array.shape
        ]
        for tensor, array in bound:
            tensor.data = torch.from_numpy(array if array.flags.carray else array.copy()).to(
                tensor.dtype
            )
        try:
            self._sharing.load(weights, self._personal())
            yield module
        finally:
            for tensor, _ in bound:
                tensor.data = _placeholder(tensor.dtype, tensor.shape)

    def _sent_names(self) -> tuple[str, ...]:
        self._own_module()
        return tuple(self._sharing.sent)

    def _personal(self) -> Weights:
        """Return the tensors that are neither shared nor frozen, as of the last update that
        counted.
        """
        return {
            name: self._state.get(_PERSONAL + name, initial)
            for name, initial in self._initial_personal.items()
        }

    def _export_personal(self, _round: int) -> None:
        assert self._context is not None
        path, tensors = self._context.state_dir / _PERSONAL_FILE, named_tensors(self._own_module())
        new = path.with_suffix(".new")
        torch.save(
            {
                name: torch.tensor(value, dtype=tensors[name].dtype)
                for name, value in self._personal().items()
            },
            new,
        )
        new.replace(path)

    def _batches(self, data: Any, batches: Iterable[Any], seed: int) -> Iterator[tuple[int, Any]]:
        """Yield the number of samples of each batch, and the batch on the device."""
        batches = list(batches)
        loaded: Iterable[Any]
        if isinstance(data, TensorColumns) and self._collate is None:
            # A DataLoader would collect the samples one by one.
            loaded = map(data.__getitem__, batches)
        else:
            # Use a separate generator. A DataLoader draws a seed for its processes, and using the
            # global generator would affect training.
            loaded = DataLoader(
                data,
                batch_sampler=[indices.tolist() for indices in batches],
                collate_fn=self._collate,
                num_workers=self._loader_workers,
                generator=torch.Generator().manual_seed(seed),
            )
        for indices, batch in zip(batches, loaded, strict=True):
            yield len(indices), to_device(batch, self._device)
            report_progress()


@cache
def _placeholder(dtype: torch.dtype, shape: torch.Size) -> Tensor:
    """Return a tensor of this shape that takes no memory."""
    return torch.zeros((), dtype=dtype).expand(shape)


def _map_blocks(size: int) -> None:
    """Let glibc return blocks of ``size`` bytes or more to the system when they are freed, and keep
    smaller ones for the next batch.

    Without this, it keeps memory of a model that is no longer needed, and returns some of every
    batch, which makes training slower.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:  # other C libraries have none
        mallopt(-3, min(size, 32 << 20))  # M_MMAP_THRESHOLD
        mallopt(-1, 64 << 20)  # M_TRIM_THRESHOLD


def _trained_array(tensor: Tensor, given: NDArray[Any]) -> NDArray[Any]:
    """Return a tensor as an array that later training does not modify, or the given array if it was
    trained in place.
    """
    if not isinstance(tensor, nn.Parameter):
        return np.array(to_array(tensor))  # a buffer shares memory with the module
    alike = given.flags.carray and tensor.shape == given.shape and tensor.is_contiguous()
    in_place = alike and tensor.data_ptr() == torch.from_numpy(given).data_ptr()
    # The master weights of float16 are wider.
    return given if in_place else to_array(tensor).astype(given.dtype, copy=False)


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


def _default_device(index: int) -> str:
    """Return a GPU if there is one.

    Workers on a machine are assigned to several GPUs round-robin.
    """
    return f"cuda:{index % torch.cuda.device_count()}" if torch.cuda.is_available() else "cpu"


def _optimizer_arrays(
    optimizer: torch.optim.Optimizer, defaults: Sequence[Mapping[str, Any]]
) -> Weights:
    """Return an optimizer's state, and what it has changed in its parameter groups, named
    ``optimizer/PART/INDEX/KIND/KEY``.
    """
    saved, arrays = optimizer.state_dict(), {}
    changed = {
        index: {
            key: value
            for key, value in group.items()
            if key not in {"params", "lr"} and value is not defaults[index].get(key)
        }
        for index, group in enumerate(saved["param_groups"])
    }
    for part, entries in (("state", saved["state"]), ("param_groups", changed)):
        for index, values in entries.items():
            for key, value in values.items():
                if isinstance(value, Tensor):
                    dense = value.to_dense() if value.is_sparse else value
                    arrays[f"{_OPTIMIZER}{part}/{index}/tensor/{key}"] = to_array(dense)
                elif isinstance(value, (int, float)):
                    arrays[f"{_OPTIMIZER}{part}/{index}/number/{key}"] = np.array(value)
                elif value is not None and (part == "state" or value != defaults[index].get(key)):
                    kind = f"{type(optimizer).__name__} has {key!r} of type {type(value).__name__}"
                    raise TaskSetupError(
                        f"keep_optimizer_state can keep only tensors and numbers, but {kind}"
                    )
    return arrays


def _restore_optimizer(optimizer: torch.optim.Optimizer, state: Weights) -> None:
    """Load what `_optimizer_arrays` has returned, and remove it from ``state``, so that it is not
    held twice.
    """
    saved = optimizer.state_dict()
    names = [name for name in state if name.startswith(_OPTIMIZER)]
    for name in names:
        _, part, index, kind, key = name.split("/", 4)
        values = (
            saved[part].setdefault(int(index), {}) if part == "state" else saved[part][int(index)]
        )
        array = state.pop(name)
        values[key] = torch.tensor(array) if kind == "tensor" else array.item()
    if names:
        optimizer.load_state_dict(saved)


def _add_proximal_gradient(
    trainable: Mapping[str, nn.Parameter], base: Mapping[str, Tensor], mu: float
) -> None:
    """Add the gradient of mu/2 * |w - base|^2."""
    with torch.no_grad():
        for name, start in base.items():
            parameter = trainable[name]
            if parameter.grad is not None:
                parameter.grad.add_(parameter - start, alpha=mu)


def _threads(text: str) -> int:
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise TaskSetupError(
        f"invalid FEDCORE_TORCH_THREADS {text!r}; use a whole number of at least 1"
    )
