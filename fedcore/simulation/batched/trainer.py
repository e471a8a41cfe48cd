"""Decide which clients train together, and train them ahead of their turn.

The batches depend only on the clients and on their order, never on free memory or on earlier
rounds. So a rerun gives the same bytes.

A client trains *in turn* if it trains alone, in the ordinary call of its task. Clients are of one
*kind* if they have equal modules, losses, optimizers and settings, and so can share a batch. The
*witness* of a kind is a client that trains in turn, to check that a batch computes the same.
"""

from __future__ import annotations

import math
import sys
import time
from collections import OrderedDict
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

import torch

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.network import Network
from fedcore.simulation.batched.optimizers import create_optimizer, move_optimizer, read_rules
from fedcore.simulation.batched.signature import (
    has_hooks,
    isolated_copy,
    loss_signature,
    module_signature,
    signature,
)
from fedcore.simulation.batched.training import BatchTraining, PendingClient
from fedcore.simulation.batched.witness import CHANGED, Witness, has_code_between_steps, replacing
from fedcore.tasks.torch.task import TorchTask

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Hashable, Iterable, Iterator
    from contextlib import AbstractContextManager

    from fedcore.simulation.batched.network import Trace
    from fedcore.simulation.batched.optimizers import Rule
    from fedcore.tasks.task import Weights, Work
    from fedcore.tasks.torch.task import Recipe, TrainedAhead

_T = TypeVar("_T")
_Rules: TypeAlias = "tuple[tuple[str, Rule], ...]"
_OptimizerFactories: TypeAlias = "dict[Hashable, tuple[object, _Rules]]"
"""Optimizer factories without state and their rules, by network and the factory's signature."""

_CPU_BYTES = 64 * 2**20
"""Memory for the tensors, gradients, optimizer state and activations of a batch. On a CPU, larger
batches are no faster."""
_GPU_BYTES = 2 * 2**30
_MIN_BATCH_CLIENTS = 2
_MAX_WAITING_CLIENTS = 256
"""Maximum number of clients that wait for their batch."""
_MAX_WAITING_BYTES = 512 * 2**20
"""Maximum size of their modules and data."""
_CACHE_ENTRIES = 8
"""Number of modules that are kept for later clients."""
_TOO_LARGE = "the module and its activations are too large for a batch"
_TRAINING_METHODS = frozenset(name for name in vars(TorchTask) if not name.startswith("__"))


class _Kind(NamedTuple):
    """What the clients of a batch have in common. The names appear in messages."""

    modules: Network
    losses: Hashable
    optimizers: _Rules
    settings: Hashable


class _WaitingClient(NamedTuple):
    handle: Any
    """What the caller knows the client by."""
    task: TorchTask
    pending: PendingClient
    optimizer_context: AbstractContextManager[None]
    """Keeps training in turn from calling an optimizer factory that may have state a second
    time."""

    def take_turn(self) -> Iterator[Any]:
        """Yield the client to the caller, who calls its task's ``train`` before resuming."""
        with self.optimizer_context:
            yield self.handle


class BatchTrainer:
    """Trains the tasks of simulated clients in batches.

    Parameters
    ----------
    report_unbatched : callable (reason, error or None)
        Called whenever clients have to train in turn. The reason contains no data, but the text of
        the error may.

    Attributes
    ----------
    seconds : float
        Time spent on training batches so far.
    """

    def __init__(self, report_unbatched: Callable[[str, Exception | None], None]) -> None:
        self.seconds = 0.0
        self._report_unbatched = report_unbatched
        self._network_by_task: WeakKeyDictionary[TorchTask, tuple[Network, bool]] = (
            WeakKeyDictionary()
        )
        """Each task's network, and whether its own module was needed to find it."""
        self._network_by_factory: OrderedDict[Hashable, Network] = OrderedDict()
        self._networks: OrderedDict[Hashable, Network] = OrderedDict()
        self._traces: OrderedDict[Hashable, dict[Hashable, Trace]] = OrderedDict()

    def train(
        self, clients: Iterable[tuple[_T, TorchTask, Work]], weights: Weights
    ) -> Iterator[_T]:
        """Yield each client when it is time to call its task's ``train``.

        That call returns at once if the client was trained in a batch. ``weights`` is the global
        model, with the names, shapes and dtypes that `TorchTask.train` takes.

        Each item of ``clients`` is a handle, a task and its work. The handle is the caller's own
        object for that client, and is what this method yields.

        Raises
        ------
        MemoryError
            A batch does not fit. Training it in turn instead would make the result depend on free
            memory.
        """
        # Clients wait here, grouped by kind, until there are enough of them to train.
        waiting: dict[_Kind, list[_WaitingClient]] = {}
        waiting_count = 0
        waiting_bytes = 0
        factories: _OptimizerFactories = {}
        for handle, task, work in clients:
            # A client that cannot be batched is yielded at once, and trains in turn.
            try:
                recipe = _batchable_recipe(task)
                kind, optimizer_context = self._classify(task, recipe, factories)
            except Exception as error:  # noqa: BLE001 - if the task is at fault, it raises the error again in its turn
                self._report_unbatched_by_error(error)
                yield handle
                continue
            client = _WaitingClient(handle, task, PendingClient(recipe, work), optimizer_context)
            waiting.setdefault(kind, []).append(client)
            waiting_count += 1
            waiting_bytes += (recipe.data_bytes or 0) + kind.modules.nbytes
            # Waiting clients take memory, so train them as soon as they reach a limit.
            if waiting_count == _MAX_WAITING_CLIENTS or waiting_bytes >= _MAX_WAITING_BYTES:
                # If a single client reaches the limit, no other can join it in a batch.
                if waiting_count == 1:
                    self._report_unbatched(
                        "a client's module and data are too large for a batch", None
                    )
                yield from self._train_waiting(waiting, weights)
                waiting = {}
                waiting_count = 0
                waiting_bytes = 0
        # Train the clients that are still waiting.
        yield from self._train_waiting(waiting, weights)

    def _train_waiting(
        self, waiting: dict[_Kind, list[_WaitingClient]], weights: Weights
    ) -> Iterator[Any]:
        """Train the waiting clients, one kind after the other."""
        for kind, group in waiting.items():
            if len(group) >= _MIN_BATCH_CLIENTS:
                largest_first = sorted(group, key=lambda client: -client.pending.recipe.samples)
                yield from self._train_group(kind, largest_first, weights)
                continue
            # A client that is the only one of its kind trains in turn.
            other_kind = next((other for other in waiting if other is not kind), None)
            if other_kind is not None:
                self._report_unbatched(f"their {_first_difference(kind, other_kind)} differ", None)
            yield from group[0].take_turn()

    def _train_group(
        self, kind: _Kind, group: list[_WaitingClient], weights: Weights
    ) -> Iterator[Any]:
        """Train a witness in turn, and then the others in batches.

        The largest clients come first in ``group``. The witness is removed from it.
        """
        trained = 0
        recipe = self._common_recipe(kind, group[0].pending.recipe)
        if recipe is not None:
            witness = yield from _train_witness(kind, group)
            pending = [client.pending for client in group]
            for results in self._train_batches(kind, recipe, witness, pending, weights):
                for client, result in zip(group[trained:], results, strict=False):
                    # With this attribute set, the task's ``train`` returns the batch's result
                    # instead of training.
                    with replacing(client.task, "trained_ahead", result):
                        yield from client.take_turn()
                trained += len(results)
        # The clients that no batch has trained now train in turn.
        for client in group[trained:]:
            yield from client.take_turn()

    def _common_recipe(self, kind: _Kind, recipe: Recipe) -> Recipe | None:
        """Return the recipe for the batches, given one client's, or None if there can be none."""
        try:
            _check_no_global_hooks()
            _check_room_for_a_batch(kind.modules, recipe)
            # Use copies, so that the client's own functions are untouched if they turn out to keep
            # state.
            forward, loss = isolated_copy((recipe.forward, recipe.loss))
        except Exception as error:  # noqa: BLE001 - as in `train`
            self._report_unbatched_by_error(error)
            return None
        return recipe._replace(forward=forward, loss=loss)

    def _train_batches(
        self,
        kind: _Kind,
        recipe: Recipe,
        witness: Witness,
        clients: list[PendingClient],
        weights: Weights,
    ) -> Iterator[list[TrainedAhead | None]]:
        """Yield the results of each batch of these clients, until one cannot be trained."""
        if not clients:
            return
        network = kind.modules
        try:
            traces = _cached(self._traces, (network, kind.losses), create=dict)
            training = BatchTraining(network, dict(kind.optimizers), recipe, weights, traces)
            _check_against_witness(training, witness, kind, recipe)

            # Use as few batches as the memory allows, of about the same size. The first client is
            # the largest, so its need for memory is an upper bound.
            most_samples = clients[0].recipe.samples
            client_bytes = training.client_bytes(witness.steps[0], most_samples)
            capacity = _memory_budget(recipe) // max(client_bytes, 1)
            if capacity < _MIN_BATCH_CLIENTS:
                self._report_unbatched(_TOO_LARGE, None)
                return
            batch_count = math.ceil(len(clients) / capacity)
            size = math.ceil(len(clients) / batch_count)

            for start in range(0, len(clients), size):
                began = time.monotonic()
                results = training.train(clients[start : start + size])
                self.seconds += time.monotonic() - began
                _check_stateless(kind, recipe)
                # A client without a result trains again in turn. Its NaN may not be its own: some
                # kernels multiply the other clients' values by zero, and NaN times zero is NaN.
                if None in results and not clients[0].work.superseded():
                    self._report_unbatched("their results in a batch were not finite", None)
                yield results
        except Exception as error:  # noqa: BLE001 - as in `train`
            # A forward pass may have changed the shared module, so undo that.
            network.reset()
            self._report_unbatched_by_error(error)

    def _report_unbatched_by_error(self, error: Exception) -> None:
        """Report an error as the reason for training in turn, or raise `MemoryError`."""
        if _is_out_of_memory(error):
            raise MemoryError(str(error)) from error
        if isinstance(error, NotBatchableError):
            self._report_unbatched(str(error), None)
        else:
            self._report_unbatched(_describe_vmap_error(error), error)

    def _classify(
        self, task: TorchTask, recipe: Recipe, factories: _OptimizerFactories
    ) -> tuple[_Kind, AbstractContextManager[None]]:
        """Return a client's kind, and the context manager in which its task must train.

        Finding the kind may create the client's optimizer. The context manager then makes the task
        use that optimizer, instead of calling its factory a second time. ``factories`` caches the
        settings of stateless optimizer factories for this round, and is updated here.
        """
        losses = loss_signature(recipe)
        if task not in self._network_by_task:
            self._network_by_task[task] = self._find_network(recipe)
        network, needs_own_module = self._network_by_task[task]

        # Find the optimizer's settings (``rules``). They come from the cache only if an earlier
        # client had the very same factory object, in the same state. Otherwise, create an optimizer
        # and read them from it.
        factory = recipe.optimizer_factory
        factory_signature = _signature_or_none(factory)
        earlier_factory, rules = factories.get((network, factory_signature), (None, ()))
        optimizer_context: AbstractContextManager[None] = nullcontext()
        is_cached = factory is earlier_factory
        if not is_cached:
            tensors = network.tensors
            # The factory may refer to the client's own module, so pass that module's parameters.
            if needs_own_module:
                tensors = recipe.module().state_dict(keep_vars=True)
            trainable = {name: tensors[name] for name in network.trainable}
            optimizer = create_optimizer(factory, trainable)
            rules = tuple(read_rules(optimizer, trainable).items())
            # A factory whose signature the call has left unchanged is stateless, and can be cached.
            # Any other must not be called twice, so the task gets this optimizer.
            if factory_signature is not None and _signature_or_none(factory) == factory_signature:
                factories[network, factory_signature] = (factory, rules)
            else:
                reuse = partial(move_optimizer, optimizer, trainable.values())
                optimizer_context = replacing(task, "_make_optimizer", reuse)

        # In ordinary training, the gradient of a trainable parameter that the optimizer leaves out
        # is never reset, but still takes part in clipping and in the proximal term. A batch does
        # not reproduce that.
        adjusts_gradients = recipe.clip_norm is not None or recipe.proximal_mu
        if adjusts_gradients and len(rules) < len(network.trainable):
            raise NotBatchableError("the optimizer leaves out parameters that are not frozen")
        settings = (
            recipe.batch_size,
            recipe.clip_norm,
            recipe.proximal_mu,
            recipe.device,
            recipe.shared,  # the names of the tensors that are sent
        )
        return _Kind(network, losses, rules, settings), optimizer_context

    def _find_network(self, recipe: Recipe) -> tuple[Network, bool]:
        """Return a client's network, and whether its own module was needed to find it."""
        # Creating a module takes longer than training it in a batch, so equal factories are called
        # only once. But a client that does not share all tensors has its own values for the others.
        factory_signature = None
        if recipe.shared is None:
            factory_signature = _signature_or_none(recipe.module_factory)
        if factory_signature is None:
            return self._network(recipe), True
        network = _cached(
            self._network_by_factory, factory_signature, partial(self._network, recipe)
        )
        return network, False

    def _network(self, recipe: Recipe) -> Network:
        module = recipe.unused_module()
        key = module_signature(module)
        return _cached(self._networks, key, lambda: Network(module, key))


def _first_difference(kind: _Kind, other: _Kind) -> str:
    """Return the name of the first field in which two kinds differ."""
    return next(name for name in _Kind._fields if getattr(kind, name) != getattr(other, name))


def _train_witness(kind: _Kind, group: list[_WaitingClient]) -> Generator[Any, None, Witness]:
    """Take a client out of a group and train it in turn; return the witness that has watched it.

    If the witness could record no finite step, try the next client, as long as there is one.
    """
    while True:
        client = group.pop(_choose_witness(group))
        witness = Witness(client.pending.recipe, dict(kind.optimizers))
        with replacing(client.task, "_backward", witness.backward):
            yield from client.take_turn()
        if witness.steps or witness.error is not None or not group:
            return witness


def _choose_witness(largest_first: list[_WaitingClient]) -> int:
    """Return the position of the client to watch."""
    # If the user's code runs between steps, the largest client shows the most side effects.
    for position, client in enumerate(largest_first):
        if has_code_between_steps(client.pending.recipe):
            return position
    # Otherwise there are no side effects, and a client of median size takes less time.
    return len(largest_first) // 2


def _check_no_global_hooks() -> None:
    # PyTorch keeps them in the Python modules that define these classes.
    for owner in (torch.nn.Module, torch.optim.Optimizer):
        if has_hooks(sys.modules[owner.__module__]):
            raise NotBatchableError("PyTorch has global hooks")


def _check_room_for_a_batch(network: Network, recipe: Recipe) -> None:
    parameter_bytes = sum(network.tensors[name].nbytes for name in network.trainable)
    client_bytes = 2 * parameter_bytes  # the parameters, and their gradients
    if _MIN_BATCH_CLIENTS * client_bytes > _memory_budget(recipe):
        raise NotBatchableError(_TOO_LARGE)


def _is_out_of_memory(error: Exception) -> bool:
    if isinstance(error, (MemoryError, torch.cuda.OutOfMemoryError)):
        return True
    # On a CPU, PyTorch raises a plain RuntimeError, which only its text tells from others.
    return "can't allocate memory" in str(error)


def _describe_vmap_error(error: Exception) -> str:
    """Return a reason without data for an error that PyTorch or the user's code has raised."""
    # vmap raises a plain RuntimeError for all that it cannot do, so only the text has the cause.
    text = str(error)
    if "data-dependent" in text or ".item()" in text:
        return "the module or the loss has control flow that depends on the data"
    if "randomness" in text:
        return "the module or the loss draws random numbers other than those of dropout layers"
    return f"training them with torch.func.vmap raised {type(error).__name__}; see the worker's log"


def _check_against_witness(
    training: BatchTraining, witness: Witness, kind: _Kind, recipe: Recipe
) -> None:
    """Raise an error unless a batch computes what the witness did."""
    if witness.error is not None:
        raise witness.error
    matches = all(training.reproduces(step) for step in witness.steps)
    # These come first, because they explain a mismatch.
    _check_stateless(kind, recipe)
    if witness.has_changed:
        raise NotBatchableError(CHANGED)
    if not matches:
        raise NotBatchableError("a batch gives a different loss or gradient than training in turn")


def _check_stateless(kind: _Kind, recipe: Recipe) -> None:
    if loss_signature(recipe) != kind.losses:
        raise NotBatchableError("the loss or forward function keeps state")


def _memory_budget(recipe: Recipe) -> int:
    return _CPU_BYTES if recipe.device.type == "cpu" else _GPU_BYTES


def _batchable_recipe(task: TorchTask) -> Recipe:
    """Return how a task trains, or raise `NotBatchableError` if a batch cannot do the same."""
    classes = type(task).__mro__
    subclasses = classes[: classes.index(TorchTask)]
    for owner in (task, *subclasses):
        if overridden := _TRAINING_METHODS.intersection(vars(owner)):
            raise NotBatchableError(f"the task overrides {min(overridden)}()")
    recipe = task.recipe()
    if recipe.unbatchable:
        raise NotBatchableError(f"the task has {recipe.unbatchable}")
    return recipe


def _signature_or_none(factory: object) -> Hashable:
    try:
        return signature(factory, "")
    except NotBatchableError:
        return None


def _cached(cache: OrderedDict[Hashable, _T], key: Hashable, create: Callable[[], _T]) -> _T:
    """Return the cache's value for a key, creating it if need be. The oldest entry makes room."""
    value = cache.get(key)
    if value is None:
        value = create()
        cache[key] = value
        if len(cache) > _CACHE_ENTRIES:
            cache.popitem(last=False)
    return value
