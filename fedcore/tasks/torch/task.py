"""A complete task from a PyTorch module, an optimizer, a loss and data.

On a CPU, training with the same weights, seed, data and number of threads gives the same bytes.
``FEDCORE_TORCH_THREADS`` sets the number of threads. The default is ``OMP_NUM_THREADS``, or else 1,
because several workers may share a machine.
"""

from __future__ import annotations

import math
import os
import zipfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader

from fedcore._util.process.launcher import thread_count
from fedcore.tasks.batches import Batches, StepBatches
from fedcore.tasks.client_methods import in_place_variant_of
from fedcore.tasks.context import UNTRAINED_PERSONAL_LAYERS, Context, current_context
from fedcore.tasks.errors import (
    NotPrivateError,
    TaskRefusedError,
    TaskSetupError,
)
from fedcore.tasks.labels import Labels, find_labels
from fedcore.tasks.local_round import GradientRule, LocalRound
from fedcore.tasks.seeds import publicly_seeded, restore_secret_seed, seed_generators
from fedcore.tasks.stall_clock_reset import report_progress
from fedcore.tasks.task import Evaluated, Trained, Weights, Work
from fedcore.tasks.torch.batch_outputs import BatchOutput, cut_batches
from fedcore.tasks.torch.checkpoint import TrainingState, count_saved_steps
from fedcore.tasks.torch.data import Data, LazyData, TensorColumns, loader_start_method
from fedcore.tasks.torch.devices import to_device, worker_device
from fedcore.tasks.torch.fedprox import ProximalTerm
from fedcore.tasks.torch.memory import (
    MAX_MMAP_THRESHOLD,
    MIB,
    borrow_memory,
    placeholder,
    set_mmap_threshold,
)
from fedcore.tasks.torch.metrics import BatchMetrics, MetricsOption
from fedcore.tasks.torch.model_checks import ModelChecks
from fedcore.tasks.torch.optimizer_state import restore_optimizer, save_optimizer
from fedcore.tasks.torch.precision import MasterWeights
from fedcore.tasks.torch.scaffold import ControlVariates, has_control_variates
from fedcore.tasks.torch.sharing import FrozenTensors, Share, TensorSharing
from fedcore.tasks.torch.state import (
    customizes_loading,
    for_training,
    from_state,
    list_names,
    named_tensors,
    tensor_roles,
    to_array,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from numpy.typing import NDArray


_PERSONAL = "personal/"
"""Prefix of the names of personal tensors in ``context.state``."""
_PERSONAL_FILE = "personal.pt"


class TorchTask:
    """Trains and evaluates a PyTorch module.

    Each round starts with a new optimizer, so only the weights are kept from round to round, unless
    ``keep_optimizer_state`` is set. For parameters in bfloat16 or float16, the optimizer updates
    float32 master weights, so that small steps are not rounded away.

    The job selects local steps, FedProx and SCAFFOLD; see docs/guides/algorithms.md.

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
        ``output["loss"]``. A module or a `functools.partial` with tensors, such as class weights,
        is copied to the device; a module with trainable parameters is moved there.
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
        ``torch.autocast`` here, with bfloat16: the loss is not scaled, so small gradients would
        vanish in float16. None: for a batch (input, ..., target) the output is
        ``module(input, ...)``; for a mapping it is ``module(**batch)``, and the target is the
        mapping; for a single tensor, the tensor is input and target.
    share : "all", "trainable", patterns, callable (name, tensor) -> bool, or None
        Which tensors of the module's ``state_dict`` are sent and averaged: all; all that training
        changes, which are the trainable parameters and the buffers outside frozen parts, as for
        adapters on a frozen model; or those whose name matches a pattern, such as ``"encoder.*"``.
        The others stay with the worker. Frozen ones must be the same on all workers and must not
        change, which is checked; the rest is personal, kept in ``context.state``, and exported to
        ``personal.pt`` in ``context.state_dir``. None: all, with a warning if most are frozen.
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
    metrics : list of str, mapping, torchmetrics object, callable, or None
        What to evaluate besides the loss. Names such as ``["roc_auc", "f1"]`` select the pooled
        metrics of `fedcore.metrics`, and ``partial(metrics.dice, labels=...)`` gives one options.
        A mapping gives each metric a name; its values are such names,
        torchmetrics objects, or functions that return the `fedcore.metrics.Statistic` of a batch. A
        single callable takes ``(output, target)`` and returns a mapping of names to values, which
        replaces the loss. It is called once, with the outputs and targets of all batches
        concatenated; tensors whose samples differ in shape become a list with one for each sample.
        All metrics get tensors on the CPU. None: the accuracy of a classifier, if its output and
        targets are unambiguous. See docs/guides/evaluation.md.
    device : str or None
        Device of the model. None: ``context.device``, which is a GPU if PyTorch finds one. See
        docs/guides/gpus.md.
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

    counts_steps = True
    partial_work = True
    adds_proximal_term = True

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
        share: Share | None = None,
        schedule: Callable[[float], float] | None = None,
        keep_optimizer_state: bool = False,
        clip_norm: float | None = None,
        metrics: MetricsOption = None,
        device: str | None = None,
        loader_workers: int = 0,
    ) -> None:
        """Store the arguments. The module and the data are created when they are first needed."""
        threads = os.environ.get("FEDCORE_TORCH_THREADS", thread_count(os.environ))
        torch.set_num_threads(_parse_thread_count(threads))
        context = current_context()
        self._context = context
        """None outside of a worker, as in a test."""
        self._seed = 0 if context is None else context.seed
        self._initial_personal: Weights = {}
        """The personal tensors before the first round."""
        if device is None:
            device = worker_device(0) if context is None else context.device
        self._device = torch.device(device)
        self._make_module = module
        self._make_optimizer = optimizer
        self._loss = _loss_from_output if loss is None else to_device(loss, self._device)
        self._train_data = LazyData([] if train_data is None else train_data)
        self._eval_data = None if eval_data is None else LazyData(eval_data)
        self.batch_size = batch_size
        self._eval_batch_size = eval_batch_size or batch_size
        self._collate = collate_fn
        self._forward = forward or _default_forward
        self._share: Share = "all" if share is None else share
        self._has_default_share = share is None
        self._schedule = schedule
        self._keeps_optimizer = keep_optimizer_state
        self._state: Weights = {} if context is None else context.state
        """The arrays that are kept from round to round, such as the optimizer's state."""
        self._clip_norm = clip_norm
        self._proximal_mu = 0.0 if context is None else context.terms.proximal_mu
        self._metrics = BatchMetrics(metrics, self._loss)
        self._loader_workers = loader_workers

        # `_get_module` sets these four.
        self._module: nn.Module | None = None
        self._sharing: TensorSharing
        self._frozen: FrozenTensors
        self._checks: ModelChecks | None = None

        self._tensor_roles: dict[str, str] = {}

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
        pooled: Data = TensorColumns.join(parts) or ConcatDataset(parts)
        self._train_data = LazyData(pooled)

    def fingerprint(self) -> str:
        """Return hashes of the frozen tensors that are not shared, and of the data's classes."""
        if self._share == "all":
            return self._find_classes().hashes
        self._get_module()  # which hashes the frozen tensors
        if self._sharing.has_personal_head:
            return self._frozen.fingerprint
        return self._frozen.fingerprint + self._find_classes().hashes

    def fedcore_agreed(self) -> dict[str, str]:
        """Return the names of the data's classes, to be stored with the model."""
        return self._find_classes().values

    def _find_classes(self) -> Labels:
        context = self._context
        # The classes may come from the records, of which a private job sends nothing without noise.
        if context is None or context.private:
            return Labels("", {})
        data = self._eval_data if context.evaluate_only else self._train_data
        if data is None:
            return Labels("", {})
        data.get()
        return find_labels([data.original])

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
        tensors = named_tensors(module)
        shared = {name: tensors[name] for name in TensorSharing(module, self._share).sent}
        self._tensor_roles = tensor_roles(shared)
        return {name: to_array(tensor) for name, tensor in shared.items()}

    def roles(self) -> Mapping[str, str]:
        """Return the roles of frozen parameters and of buffers."""
        return self._tensor_roles

    @property
    def accepted(self) -> Callable[[int], None] | None:
        """The method to call after an update has counted; None without personal tensors.

        It writes the personal tensors to ``personal.pt`` in the state directory.
        """
        return self._export_personal if self._initial_personal else None

    def train(self, weights: Weights, work: Work) -> Trained:
        """Train the module on ``train_data``.

        Parameters
        ----------
        weights : dict of str to ndarray
            The global model, with the names, shapes and dtypes of `initial_weights`. They are not
            modified, so a subclass can subtract them from the result. That takes the memory of a
            second model, which a worker saves unless this method is overridden.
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
        copies = {name: array.copy() for name, array in weights.items()}
        return self._train_in_place(copies, work)

    @in_place_variant_of(train)
    def _train_in_place(self, weights: Weights, work: Work) -> Trained:
        with self._loaded(weights) as module:
            trained = self._train(for_training(module), weights, work)
            self._frozen.check()
            personal_names = list(self._initial_personal)
            if personal_names:
                for name, array in from_state(module, names=personal_names).items():
                    self._state[_PERSONAL + name] = array
            return trained

    def _train(self, module: nn.Module, weights: Weights, work: Work) -> Trained:
        """Train a module into which ``weights`` have been loaded, for one round."""
        # 1. Seed the generators again. Creating the module draws random numbers in the first round
        # only, which must not affect training.
        _seed_training(work)

        # 2. Create the optimizer. It updates float32 copies of half-precision parameters.
        masters = MasterWeights(module, weights)
        trainable = {
            name: masters.of(parameter)
            for name, parameter in module.named_parameters()
            if parameter.requires_grad
        }
        optimizer = self._make_optimizer(trainable.values())
        initial_groups = [dict(group) for group in optimizer.param_groups]
        if self._keeps_optimizer:
            restore_optimizer(optimizer, self._state)
        initial_rates = [group["lr"] for group in initial_groups]
        rules = self._gradient_rules(module, masters, work)

        # 3. If an earlier process has begun this training, go on from its checkpoint.
        saved = work.checkpoints.restore()
        step_count, backward_passes = self._steps(module, work, count_saved_steps(saved))
        local_round = LocalRound(work, step_count, rules)
        read_tensors = partial(self._changing_tensors, module, masters)
        loss_sum = torch.zeros((), device=self._device)
        state = TrainingState(read_tensors, optimizer, initial_groups, local_round, loss_sum)
        if saved:
            state.restore(saved)
            masters.update_module()

        # 4. Take the steps. The iterator computes the gradients of each batch before it yields.
        optimizer.zero_grad(set_to_none=True)
        for batch_size, loss in backward_passes:
            if self._schedule is not None:
                completed_rounds = work.round - 1 + local_round.steps_taken / step_count
                _scale_learning_rates(optimizer, initial_rates, self._schedule(completed_rounds))
            masters.take_gradients()
            local_round.correct_gradients(optimizer)
            optimizer.step()
            masters.update_module()
            optimizer.zero_grad(set_to_none=True)

            loss_sum.add_(loss, alpha=batch_size)
            state.samples += batch_size
            local_round.end_step()
            if local_round.steps_taken < step_count:
                work.checkpoints.offer(state.to_arrays)
            if local_round.was_stopped:
                break

        # 5. Collect the results.
        if self._keeps_optimizer:
            self._state.update(save_optimizer(optimizer, initial_groups))
        mean_loss = float(loss_sum) / state.samples
        reported_loss = mean_loss if math.isfinite(mean_loss) else None
        tensors = named_tensors(module)
        trained = {
            name: _trained_array(masters.of(tensors[name]), original)
            for name, original in weights.items()
        }
        if self._checks is not None:
            self._checks.check_optimizer(trainable, optimizer)
            self._checks.check_update(weights, trained)
        return Trained(trained | local_round.finish(), self.samples(), reported_loss)

    def _changing_tensors(self, module: nn.Module, masters: MasterWeights) -> dict[str, Tensor]:
        """Return the tensors that training may change, as the optimizer sees them."""
        tensors = named_tensors(module)
        names = [*self._sharing.sent, *self._sharing.personal]
        return {name: masters.of(tensors[name]) for name in names}

    def _gradient_rules(
        self, module: nn.Module, masters: MasterWeights, work: Work
    ) -> list[GradientRule]:
        """Return what changes the gradients in a round, in order."""
        rules: list[GradientRule] = []
        if self._proximal_mu:
            tensors = named_tensors(module)
            shared = [tensors[name] for name in self._sharing.sent]
            trained = [masters.of(tensor) for tensor in shared if tensor.requires_grad]
            rules.append(ProximalTerm(trained, self._proximal_mu))
        if self._clip_norm is not None:
            trainable = [
                masters.of(tensor) for tensor in module.parameters() if tensor.requires_grad
            ]
            rules.append(_GradientClipping(trainable, self._clip_norm))
        if has_control_variates(work):
            optimized = {name: masters.of(tensor) for name, tensor in named_tensors(module).items()}
            rules.append(ControlVariates(optimized, work, self._state))
        return rules

    def _steps(
        self, module: nn.Module, work: Work, steps_done: int
    ) -> tuple[int, Iterator[tuple[int, Tensor | float]]]:
        """Return the number of optimizer steps, and an iterator like that of `_backward`.

        The iterator leaves out the first ``steps_done``. `PrivateTorchTask` overrides this.
        """
        if work.private is not None:
            raise NotPrivateError("TorchTask adds no noise; use PrivateTorchTask")
        if work.steps is not None:
            return work.steps, self._backward_steps(module, work.steps, work.seed, steps_done)
        batches = Batches(self.samples(), self.batch_size, work.epochs, work.seed)
        batches_left = islice(batches, steps_done, None)
        return len(batches), self._backward(module, batches_left, work.seed)

    def _backward_steps(
        self, module: nn.Module, steps: int, seed: int, steps_done: int
    ) -> Iterator[tuple[int, Tensor | float]]:
        """Call `_backward` with the batches that follow those of the last round."""
        batches = StepBatches(self.samples(), self.batch_size, steps, seed, self._state)
        backward_passes = self._backward(module, islice(batches, steps_done, None), seed)
        for steps_taken, backward_pass in enumerate(backward_passes, start=steps_done + 1):
            batches.save_position(steps_taken)  # the training may stop after any step
            yield backward_pass

    def _backward(
        self, module: nn.Module, batches: Iterable[Any], seed: int
    ) -> Iterator[tuple[int, Tensor | float]]:
        """Compute the gradients of each batch, and yield its size and its loss."""
        for batch_size, batch in self._batches(self._train_data.get(), batches, seed):
            loss = self._batch_loss(module, batch)
            loss.backward()  # type: ignore[no-untyped-call]
            yield batch_size, loss.detach().float()

    def _batch_loss(self, module: nn.Module, batch: Any) -> Tensor:
        output, target = self._forward(module, batch)
        loss: Tensor = self._loss(output, target)
        return loss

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
        cuts = cut_batches(samples, self._eval_batch_size, for_joining=self._metrics.joins_batches)
        batch_indices = np.split(np.arange(samples), cuts)
        with self._loaded(weights) as module, torch.no_grad():
            seed_generators(0)  # after the module has been created, as in `_train`
            module.eval()
            batches = self._batches(self._eval_data.get(), batch_indices, seed=0)
            outputs = (BatchOutput(size, *self._forward(module, batch)) for size, batch in batches)
            evaluated = Evaluated(samples, self._metrics.compute(outputs))
        if self._checks is not None:
            self._checks.check_metrics()
        return evaluated

    def _get_module(self) -> nn.Module:
        """Return this worker's module, which is created when it is first needed."""
        if self._module is None:
            module = self._new_module(self._seed).to(self._device)
            self._sharing = TensorSharing(module, self._share)
            # Tensors that are not shared may be personal: trained, but kept by this worker.
            if self._context is not None and self._share != "all":
                self._start_personal(module, self._context)
            self._frozen = FrozenTensors(module, self._sharing.frozen)
            if self._context is not None:
                tensors = named_tensors(module)
                sent = {name: tensors[name] for name in self._sharing.sent}
                self._checks = ModelChecks(
                    self._context, sent, has_default_share=self._has_default_share
                )
            self._module = module
        return self._module

    def _start_personal(self, module: nn.Module, context: Context) -> None:
        """Set the initial personal tensors: those of an earlier job, or else the new module's."""
        exported = context.state_dir / _PERSONAL_FILE
        names = self._sharing.personal
        if exported.exists():
            _check_archive(exported)
            tensors = torch.load(exported, map_location="cpu", weights_only=True)
            module.load_state_dict(tensors, strict=False)
        elif names and context.evaluate_only:
            raise TaskRefusedError(
                UNTRAINED_PERSONAL_LAYERS, f"{exported} would supply {list_names(names)}"
            )
        self._initial_personal = from_state(module, names)

    def _new_module(self, seed: int) -> nn.Module:
        """Create a module whose memory is returned to the system when it is freed."""
        set_mmap_threshold(MIB)
        with publicly_seeded(seed):
            module = self._make_module()

        # From now on, keep freed memory for the next batch, except for the gradients of very large
        # parameters.
        largest = max((tensor.nbytes for tensor in module.parameters()), default=0)
        if 16 * MIB <= largest < MAX_MMAP_THRESHOLD:
            set_mmap_threshold(largest)
        else:
            set_mmap_threshold(MAX_MMAP_THRESHOLD)
        return module

    @contextmanager
    def _loaded(self, weights: Weights) -> Iterator[nn.Module]:
        """Yield this worker's module with these weights loaded.

        On a CPU, the parameters share memory with the given arrays inside the block, so a large
        model is never held twice.
        """
        module = self._get_module()
        tensors = named_tensors(module)
        borrowers = borrow_memory(tensors, weights)
        # Loading would only copy each tensor to itself, which a simulation of small clients feels.
        is_loaded = self._share == "all" and len(borrowers) == len(tensors) == len(weights)
        try:
            if not is_loaded or customizes_loading(module):
                self._sharing.load(weights, self._personal())
            yield module
        finally:
            # The arrays belong to the caller, so the module must not keep them alive.
            for parameter in borrowers:
                parameter.data = placeholder(parameter.dtype, parameter.shape)

    def _personal(self) -> Weights:
        """Return the personal tensors as of the last update that counted."""
        return {
            name: self._state.get(_PERSONAL + name, initial)
            for name, initial in self._initial_personal.items()
        }

    def _export_personal(self, _round: int) -> None:
        assert self._context is not None
        tensors = named_tensors(self._get_module())
        personal = {
            name: torch.tensor(array, dtype=tensors[name].dtype)
            for name, array in self._personal().items()
        }
        # Replace the file in one step, so that a crash does not leave half of it.
        path = self._context.state_dir / _PERSONAL_FILE
        temporary = path.with_suffix(".new")
        torch.save(personal, temporary)
        temporary.replace(path)

    def _batches(self, data: Any, batches: Iterable[Any], seed: int) -> Iterator[tuple[int, Any]]:
        """Yield the number of samples of each batch, and the batch on the device.

        ``batches`` has one array of indices into ``data`` for each batch.
        """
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
                multiprocessing_context=loader_start_method(self._loader_workers),
                generator=torch.Generator().manual_seed(seed),
            )
        for indices, batch in zip(batches, loaded, strict=True):
            yield len(indices), to_device(batch, self._device)
            report_progress()


class _GradientClipping(GradientRule):
    def __init__(self, parameters: Sequence[Tensor], max_norm: float) -> None:
        self._parameters = parameters
        self._max_norm = max_norm

    def correct(self, optimizer: torch.optim.Optimizer) -> None:  # noqa: ARG002 - it has them all
        nn.utils.clip_grad_norm_(self._parameters, self._max_norm)


def _seed_training(work: Work) -> None:
    """Use the worker's secret seed if it has one. In private training, ``work.seed`` is secret."""
    is_seeded = work.private is None and restore_secret_seed()
    if not is_seeded:
        seed_generators(work.seed)


def _trained_array(tensor: Tensor, original: NDArray[Any]) -> NDArray[Any]:
    """Return a trained tensor as an array that later training does not modify.

    That is ``original``, the array from which the tensor was loaded, if it was trained in place.
    """
    if not isinstance(tensor, nn.Parameter):
        return np.array(to_array(tensor))  # a buffer shares memory with the module
    same_layout = (
        original.flags.carray and tensor.shape == original.shape and tensor.is_contiguous()
    )
    if same_layout and tensor.data_ptr() == torch.from_numpy(original).data_ptr():
        return original
    # The master weights of float16 are wider.
    return to_array(tensor).astype(original.dtype, copy=False)


def _default_forward(module: nn.Module, batch: Any) -> tuple[Any, Any]:
    """Return the output and the target of a batch, as the docstring of `TorchTask` describes."""
    if isinstance(batch, Mapping):
        return module(**batch), batch
    if isinstance(batch, Tensor):
        return module(batch), batch
    *inputs, target = batch
    if not inputs:  # as for an autoencoder
        return module(target), target
    return module(*inputs), target


def _loss_from_output(output: Any, _target: Any) -> Tensor:
    loss: Tensor = output["loss"]
    return loss


def _scale_learning_rates(
    optimizer: torch.optim.Optimizer, initial_rates: Sequence[float], factor: float
) -> None:
    for group, rate in zip(optimizer.param_groups, initial_rates, strict=True):
        group["lr"] = rate * factor


def _parse_thread_count(text: str) -> int:
    if text.isdecimal() and int(text) > 0:
        return int(text)
    raise TaskSetupError(
        f"invalid FEDCORE_TORCH_THREADS {text!r}; use a whole number of at least 1"
    )


def _check_archive(path: Path) -> None:
    """Raise `TaskSetupError` unless a file of ``torch.save`` matches its checksums.

    ``torch.load`` ignores them.
    """
    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        if archive.testzip() is None:
            return
    raise TaskSetupError(f"{_PERSONAL_FILE} is damaged; restore or delete it", str(path))
