"""Decide which clients train together, and train them ahead of their turn.

The batches depend only on the clients and on their order, never on free memory or on earlier
rounds. So a rerun gives the same bytes.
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
    from collections.abc import Callable, Hashable, Iterable, Iterator
    from contextlib import AbstractContextManager

    from fedcore.simulation.batched.network import Trace
    from fedcore.simulation.batched.optimizers import Rule
    from fedcore.tasks.task import Weights, Work
    from fedcore.tasks.torch.task import Recipe, TrainedAhead

_T = TypeVar("_T")
_Rules: TypeAlias = "tuple[tuple[str, Rule], ...]"

_CPU_BYTES, _GPU_BYTES = 64 * 2**20, 2 * 2**30
"""Memory for the tensors, gradients, optimizer state and activations of a batch. On a CPU, larger
batches are no faster."""
_WAITING_CLIENTS, _WAITING_BYTES = 256, 512 * 2**20
"""Maximum number of clients that wait for their batch, and the size of their modules and data."""
_KEPT = 8
"""Number of modules that are kept for later clients."""
_TOO_LARGE = "the module and its activations are too large for a batch"
_TRAINING_METHODS = frozenset(name for name in vars(TorchTask) if not name.startswith("__"))


class _Kind(NamedTuple):
    """What the clients of a batch have in common. The names appear in messages."""

    modules: Network
    losses: Hashable
    optimizers: _Rules
    settings: Hashable


class _Waiting(NamedTuple):
    client: Any
    task: TorchTask
    member: PendingClient
    own_optimizer: AbstractContextManager[None]
    """Keeps training in turn from calling an optimizer factory that may have state a second
    time."""

    def in_turn(self) -> Iterator[Any]:
        with self.own_optimizer:
            yield self.client


class BatchTrainer:
    """Trains the tasks of simulated clients in batches.

    Parameters
    ----------
    fall_back : callable (reason, error or None)
        Called whenever clients have to train in turn. The reason contains no data, but the text of
        the error may.

    Attributes
    ----------
    seconds : float
        Time spent on training batches so far.
    """

    def __init__(self, fall_back: Callable[[str, Exception | None], None]) -> None:
        self.seconds = 0.0
        self._fall_back = fall_back
        self._by_task: WeakKeyDictionary[TorchTask, tuple[Network, bool]] = WeakKeyDictionary()
        """Each task's network, and whether its own module was needed to find it."""
        self._by_factory: OrderedDict[Hashable, Network] = OrderedDict()
        self._networks: OrderedDict[Hashable, Network] = OrderedDict()
        self._traces: OrderedDict[Hashable, dict[Hashable, Trace]] = OrderedDict()

    def train(
        self, clients: Iterable[tuple[_T, TorchTask, Work]], weights: Weights
    ) -> Iterator[_T]:
        """Yield each client when it is time to call its task's ``train``, which returns at once if
        it was trained in a batch.

        ``weights`` is the global model, with the names, shapes and dtypes that `TorchTask.train`
        takes.

        Raises
        ------
        MemoryError
            A batch does not fit. Training it in turn instead would make the result depend on free
            memory.
        """
        waiting: dict[_Kind, list[_Waiting]] = {}
        known: dict[Hashable, tuple[object, _Rules]] = {}
        count = size = 0
        for client, task, work in clients:
            try:
                recipe = _recipe(task)
                kind, own_optimizer = self._kind(task, recipe, known)
            except Exception as error:  # noqa: BLE001 - if the task is at fault, it raises the error again in its turn
                self._explain(error)
                yield client
                continue
            waiting.setdefault(kind, []).append(
                _Waiting(client, task, PendingClient(recipe, work), own_optimizer)
            )
            count, size = count + 1, size + (recipe.data_bytes or 0) + kind.modules.nbytes
            if count == _WAITING_CLIENTS or size >= _WAITING_BYTES:
                if count == 1:
                    self._fall_back("a client's module and data are too large for a batch", None)
                yield from self._train_waiting(waiting, weights)
                waiting, count, size = {}, 0, 0
        yield from self._train_waiting(waiting, weights)

    def _train_waiting(
        self, waiting: dict[_Kind, list[_Waiting]], weights: Weights
    ) -> Iterator[Any]:
        for kind, group in waiting.items():
            if len(group) > 1:
                yield from self._train_group(
                    kind, sorted(group, key=lambda one: -one.member.recipe.samples), weights
                )
                continue
            if other := next((other for other in waiting if other is not kind), None):
                part = next(
                    name
                    for name, one, two in zip(_Kind._fields, kind, other, strict=True)
                    if one != two
                )
                self._fall_back(f"their {part} differ", None)
            yield from group[0].in_turn()

    def _train_group(self, kind: _Kind, group: list[_Waiting], weights: Weights) -> Iterator[Any]:
        """Train a witness in turn, and then the others in batches.

        The largest clients come first in ``group``.
        """
        witness, recipe = None, self._common_recipe(kind, group[0].member.recipe)
        while (
            recipe is not None
            and group
            and (witness is None or not (witness.steps or witness.error))
        ):
            # The largest client shows the most side effects. If there can be none, a typical one
            # costs less.
            chosen = group.pop(
                next(
                    (
                        row
                        for row, one in enumerate(group)
                        if has_code_between_steps(one.member.recipe)
                    ),
                    len(group) // 2,
                )
            )
            witness = Witness(chosen.member.recipe, dict(kind.optimizers))
            with replacing(chosen.task, "_backward", witness.backward):
                yield from chosen.in_turn()
        done, members = 0, [one.member for one in group]
        for results in (
            self._results(kind, recipe, witness, members, weights)
            if recipe and witness and members
            else ()
        ):
            for one, result in zip(group[done:], results, strict=False):
                with replacing(one.task, "trained_ahead", result):
                    yield from one.in_turn()
            done += len(results)
        for one in group[done:]:
            yield from one.in_turn()

    def _common_recipe(self, kind: _Kind, recipe: Recipe) -> Recipe | None:
        """Return the recipe for the batches, or None if there can be none."""
        try:
            if any(
                has_hooks(sys.modules[owner.__module__])
                for owner in (torch.nn.Module, torch.optim.Optimizer)
            ):
                raise NotBatchableError("PyTorch has global hooks")  # noqa: TRY301 - handled like the other reasons
            # Two, with gradients.
            if 4 * sum(
                kind.modules.tensors[name].nbytes for name in kind.modules.trainable
            ) > _budget(recipe):
                raise NotBatchableError(_TOO_LARGE)  # noqa: TRY301 - as above
            # If they turn out to keep state, the client's own is untouched.
            forward, loss = isolated_copy((recipe.forward, recipe.loss))
        except Exception as error:  # noqa: BLE001 - as in `train`
            self._explain(error)
            return None
        return recipe._replace(forward=forward, loss=loss)

    def _results(
        self,
        kind: _Kind,
        recipe: Recipe,
        witness: Witness,
        members: list[PendingClient],
        weights: Weights,
    ) -> Iterator[list[TrainedAhead | None]]:
        """Yield the results of each batch, until one cannot be trained."""
        try:
            traces = _cached(self._traces, (kind.modules, kind.losses), dict)
            training = BatchTraining(kind.modules, dict(kind.optimizers), recipe, weights, traces)
            _verify(training, witness, kind, recipe)
            capacity = _budget(recipe) // max(
                training.client_bytes(witness.steps[0], members[0].recipe.samples), 1
            )
            if capacity < 2:
                self._fall_back(_TOO_LARGE, None)
                return
            size = math.ceil(len(members) / math.ceil(len(members) / capacity))
            for start in range(0, len(members), size):
                began = time.monotonic()
                results = training.train(members[start : start + size])
                self.seconds += time.monotonic() - began
                _check_stateless(kind, recipe)
                if None in results and not members[0].work.superseded():
                    # Some kernels multiply the other clients' values by zero, which would spread a
                    # NaN.
                    self._fall_back("their results in a batch were not finite", None)
                yield results
        except Exception as error:  # noqa: BLE001 - as in `train`
            kind.modules.reset()
            self._explain(error)

    def _explain(self, error: Exception) -> None:
        if isinstance(
            error, (MemoryError, torch.cuda.OutOfMemoryError)
        ) or "can't allocate memory" in str(error):
            raise MemoryError(str(error)) from error
        if isinstance(error, NotBatchableError):
            self._fall_back(str(error), None)
        elif "data-dependent" in str(error) or ".item()" in str(error):
            self._fall_back(
                "the module or the loss has control flow that depends on the data", error
            )
        elif "randomness" in str(error):
            self._fall_back(
                "the module or the loss draws random numbers other than those of dropout layers",
                error,
            )
        else:
            self._fall_back(
                (
                    f"training them with torch.func.vmap raised {type(error).__name__}; see the "
                    "worker's log"
                ),
                error,
            )

    def _kind(
        self, task: TorchTask, recipe: Recipe, known: dict[Hashable, tuple[object, _Rules]]
    ) -> tuple[_Kind, AbstractContextManager[None]]:
        """Return what a client must have in common with others, and its `_Waiting.own_optimizer`.

        ``known`` holds this round's optimizer factories without state, and their rules. Only the
        very same object is not called again.
        """
        losses = loss_signature(recipe)
        if task not in self._by_task:
            described = _signature_or_none(recipe.module_factory) if recipe.shared is None else None
            # Creating a module takes longer than training it in a batch, so equal factories are
            # called only once.
            create = partial(self._network, recipe)
            self._by_task[task] = (
                create() if described is None else _cached(self._by_factory, described, create),
                described is None,
            )
        network, has_own = self._by_task[task]
        factory = recipe.optimizer_factory
        before = _signature_or_none(factory)
        called, rules = known.get((network, before), (None, ()))
        own_optimizer: AbstractContextManager[None] = nullcontext()
        if called is not factory:
            # The factory may refer to its module.
            source = recipe.module().state_dict(keep_vars=True) if has_own else network.tensors
            trainable = {name: source[name] for name in network.trainable}
            optimizer = create_optimizer(factory, trainable)
            rules = tuple(read_rules(optimizer, trainable).items())
            if before is not None and _signature_or_none(factory) == before:
                known[network, before] = factory, rules
            else:
                own_optimizer = replacing(
                    task, "_make_optimizer", partial(move_optimizer, optimizer, trainable.values())
                )
        if (recipe.clip_norm is not None or recipe.proximal_mu) and len(rules) < len(
            network.trainable
        ):
            raise NotBatchableError("the optimizer leaves out parameters that are not frozen")
        settings = (
            recipe.batch_size,
            recipe.clip_norm,
            recipe.proximal_mu,
            recipe.device,
            recipe.shared,
        )
        return _Kind(network, losses, rules, settings), own_optimizer

    def _network(self, recipe: Recipe) -> Network:
        module = recipe.unused_module()
        described = module_signature(module)
        return _cached(self._networks, described, lambda: Network(module, described))


def _verify(training: BatchTraining, witness: Witness, kind: _Kind, recipe: Recipe) -> None:
    """Raise an error unless a batch computes what the witness did."""
    if witness.error is not None:
        raise witness.error
    matches = all(training.reproduces(step) for step in witness.steps)
    _check_stateless(kind, recipe)
    if witness.has_changed:
        raise NotBatchableError(CHANGED)
    if not matches:
        raise NotBatchableError("a batch gives a different loss or gradient than training in turn")


def _check_stateless(kind: _Kind, recipe: Recipe) -> None:
    if loss_signature(recipe) != kind.losses:
        raise NotBatchableError("the loss or forward function keeps state")


def _budget(recipe: Recipe) -> int:
    return _CPU_BYTES if recipe.device.type == "cpu" else _GPU_BYTES


def _recipe(task: TorchTask) -> Recipe:
    """Return how a task trains, unless it does something that a batch cannot."""
    for owner in (task, *type(task).__mro__[: type(task).__mro__.index(TorchTask)]):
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
    if (value := cache.get(key)) is None:
        value = cache[key] = create()
        if len(cache) > _KEPT:
            cache.popitem(last=False)
    return value
