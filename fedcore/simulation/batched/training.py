"""Train one batch of clients.

Nothing is padded or masked, which would be wrong for BatchNorm and for many losses. Instead, each
step takes those clients whose next batches have the same shapes. Clients with a short batch, at the
end of an epoch, wait until the others have reached theirs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.generators import ClientGenerators
from fedcore.simulation.batched.network import clone_batch, shapes
from fedcore.simulation.batched.optimizers import along_clients
from fedcore.simulation.batched.signature import loss_signature
from fedcore.simulation.batched.witness import CHANGED, has_code_between_steps, is_frozen
from fedcore.tasks.batches import Batches
from fedcore.tasks.torch.task import TrainedAhead

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from fedcore.simulation.batched.network import Network, Tensors, Trace
    from fedcore.simulation.batched.optimizers import Numbers, Rule
    from fedcore.simulation.batched.witness import Step
    from fedcore.tasks.task import Weights, Work
    from fedcore.tasks.torch.task import Recipe

_MAX_TRACES = 256
_CLIP_EPSILON = 1e-6
"""As in `torch.nn.utils.clip_grad_norm_`."""


@dataclass(frozen=True, slots=True)
class PendingClient:
    """A client that is about to train."""

    recipe: Recipe
    work: Work


class _Progress:
    """A client's position in its batches."""

    def __init__(self, client: PendingClient) -> None:
        """Plan the client's minibatches for this round, and load the first."""
        recipe = client.recipe
        work = client.work
        self.recipe = recipe
        self._round = work.round
        self._batch_plan = Batches(recipe.samples, recipe.batch_size, work.epochs, work.seed)
        self._batches = recipe.load(self._batch_plan, work.seed)
        self.generators = ClientGenerators(work.seed, recipe.device)
        self._initial_loss_signature = None
        """The signature of the loss, if the user's code could change it between steps."""
        if has_code_between_steps(recipe):
            self._initial_loss_signature = loss_signature(recipe)
        self._steps_done = 0
        self.samples_done = 0
        self.batch: Any = None
        self.batch_samples = 0
        """Number of samples in the next batch; 0 after the last."""
        self.shapes: Hashable = None
        """The shapes of the next batch; None after the last."""
        self._load_batch()

    def advance(self) -> None:
        """Count the current batch as trained, and load the next."""
        self._steps_done += 1
        self.samples_done += self.batch_samples
        self._load_batch()

    def _load_batch(self) -> None:
        if self.recipe.data_bytes is None:  # a dataset may augment its samples at random
            with self.generators.active():
                self.batch_samples, self.batch = next(self._batches, (0, None))
        else:
            self.batch_samples, self.batch = next(self._batches, (0, None))
        if not self.batch_samples:
            self.shapes = None
            return
        self.shapes = shapes(self.batch)
        if self._initial_loss_signature is None:
            return
        if loss_signature(self.recipe) != self._initial_loss_signature:
            raise NotBatchableError(CHANGED)

    def learning_rate_factor(self) -> float:
        """Return the factor that the client's schedule gives for the next step."""
        if self.recipe.schedule is None:
            return 1.0
        rounds_done = self._round - 1 + self._steps_done / len(self._batch_plan)
        return self.recipe.schedule(rounds_done)


@dataclass(frozen=True, slots=True)
class _Stacks:
    """What changes while a batch trains. Every tensor and array has a row for each client."""

    tensors: Tensors
    optimizer_state: dict[str, list[Tensor]]
    steps: dict[str, Numbers]
    """How often each parameter has been updated. A step may leave out some."""
    loss_sums: Tensor
    """The losses so far, each weighted by its number of samples."""


class _StackRows:
    """Some rows of the stacks, in ascending order."""

    def __init__(self, rows: list[int], device: torch.device) -> None:
        self._slice = slice(rows[0], rows[-1] + 1)
        are_adjacent = rows[-1] - rows[0] + 1 == len(rows)
        self._index = None if are_adjacent else torch.tensor(rows, device=device)

    def read(self, values: Tensor) -> Tensor:
        """Return the rows of a stack: a view if they are adjacent, and otherwise a copy."""
        if self._index is None:
            return values[self._slice]
        return values.index_select(0, self._index)

    def write(self, stacks: Iterable[Tensor], changed: Iterable[Tensor]) -> None:
        """Put back what `read` has returned, after it was changed in place."""
        if self._index is not None:
            for values, rows in zip(stacks, changed, strict=True):
                values.index_copy_(0, self._index, rows)


class BatchTraining:
    """Trains clients that have the same module, loss and settings from one global model.

    Parameters
    ----------
    network : Network
    rules : dict of Rule
        The optimizer's settings for each parameter.
    recipe : Recipe
        That of any of the clients.
    weights : dict of ndarray
        The global model, with the names, shapes and dtypes that `TorchTask.train` takes. It is not
        modified.
    traces : dict of Trace
        Cache for this network and loss, by the shapes of a batch.
    """

    def __init__(
        self,
        network: Network,
        rules: dict[str, Rule],
        recipe: Recipe,
        weights: Weights,
        traces: dict[Hashable, Trace],
    ) -> None:
        """Convert the global model to tensors, and divide those into stacked and frozen ones."""
        self._network = network
        self._rules = rules
        self._recipe = recipe
        self._weights = weights
        self._traces = traces
        self._check_global_model()

        # The global model is indexed by the keys of the ``state_dict``. A tied tensor has several
        # keys, and the first of them is its name.
        self._global_tensors = {
            name: self._to_tensor(key, weights[key])
            for key, name in network.names.items()
            if key in weights
        }
        # Tensors that are not sent start as they are in the module.
        tensors = network.tensors
        module_tensors = {name: tensor.detach() for name, tensor in tensors.items()}
        self._initial_tensors = module_tensors | self._global_tensors
        self._trainable_names = [name for name, tensor in tensors.items() if tensor.requires_grad]
        self._stacked_names = [name for name, tensor in tensors.items() if not is_frozen(tensor)]
        """Names of the tensors of which each client has its own copy."""
        self._frozen_tensors = {
            name: tensor
            for name, tensor in self._initial_tensors.items()
            if name not in self._stacked_names
        }
        self._is_contiguous = all(
            self._initial_tensors[name].is_contiguous() for name in self._stacked_names
        )
        """Whether the rows of the stacks have the module's memory layout, on which dropout masks
        depend."""
        # All clients share the frozen tensors, so `_check_unchanged` refuses any further write.
        self._initial_frozen_writes = self._count_frozen_writes()

    def _check_global_model(self) -> None:
        """Raise `NotBatchableError` unless the global model has the module's shared tensors."""
        names = self._network.names
        shared_keys = set(names if self._recipe.shared is None else self._recipe.shared)
        mismatch = "the global model does not match the module"
        for key, array in self._weights.items():
            if key not in shared_keys or array.shape != self._network.tensors[names[key]].shape:
                raise NotBatchableError(mismatch)
        # By name, because one key is enough for tied tensors.
        if {names[key] for key in self._weights} != {names[key] for key in shared_keys}:
            raise NotBatchableError(mismatch)

    def reproduces(self, step: Step) -> bool:
        """Return whether a batch of one client gives the loss and gradients of a step in turn."""
        trace = self._trace(step.batch, shapes(step.batch))
        stacks = {
            name: step.tensors[name].unsqueeze(0).contiguous() for name in self._stacked_names
        }
        leaves = {name: stacks[name].requires_grad_() for name in self._rules}
        losses = self._network.losses(
            self._recipe.objective,
            stacks,
            self._frozen_tensors,
            [step.batch],
            trace,
            [step.generators],
        )
        self._check_unchanged()
        stacked_gradients = _differentiate(losses, leaves)
        # The batch has one client, so each stack has one row.
        gradients = {name: rows[0].to_dense() for name, rows in stacked_gradients.items()}
        return step.matches(losses.item(), gradients)

    def client_bytes(self, step: Step, samples: int) -> int:
        """Estimate from a step the memory that a client with up to ``samples`` needs in a batch."""
        tensor_bytes = 0
        for name in self._stacked_names:
            copies = 1
            if name in self._trainable_names:
                copies += 1  # the gradient
            if name in self._rules:
                copies += self._rules[name].slots
            tensor_bytes += copies * self._initial_tensors[name].nbytes
        # The step may have had a smaller batch than the largest one.
        trace = self._trace(step.batch, shapes(step.batch))
        largest_batch = min(samples, self._recipe.batch_size)
        activation_bytes = trace.saved_bytes * largest_batch // step.count
        return tensor_bytes + 2 * activation_bytes  # the activations, and their gradients

    def train(self, pending: Sequence[PendingClient]) -> list[TrainedAhead | None]:
        """Return each client's result; None if it is not finite, or if the work was superseded.

        Larger clients should come first.
        """
        clients = [_Progress(client) for client in pending]
        stacks = self._initial_stacks(clients)
        while groups := _next_steps(clients, self._recipe.batch_size):
            for rows in groups:
                self._step([clients[row] for row in rows], rows, stacks)
            if pending[0].work.superseded():
                return [None] * len(clients)
        self._check_unchanged()
        return self._results(clients, stacks)

    def _initial_stacks(self, clients: Sequence[_Progress]) -> _Stacks:
        """Give each client a copy of the global model, its personal tensors and a new optimizer."""
        size = len(clients)
        tensors = {}
        for name in self._stacked_names:
            repeated = self._initial_tensors[name].expand(size, *self._initial_tensors[name].shape)
            tensors[name] = repeated.clone(memory_format=torch.contiguous_format)
        for row, client in enumerate(clients):
            for key, array in client.recipe.personal.items():
                tensors[self._network.names[key]][row] = self._to_tensor(key, array)
        optimizer_state = {
            name: [torch.zeros_like(tensors[name]) for _ in range(rule.slots)]
            for name, rule in self._rules.items()
        }
        steps = {name: np.zeros(size) for name in self._rules}
        loss_sums = torch.zeros(size, device=self._recipe.device)
        return _Stacks(tensors, optimizer_state, steps, loss_sums)

    def _results(self, clients: Sequence[_Progress], stacks: _Stacks) -> list[TrainedAhead | None]:
        """Split the trained stacks into each client's result; None if that is not finite."""
        # Add up each client's loss and parameters: that sum is finite only if all of them are.
        totals = stacks.loss_sums
        for name in self._trainable_names:
            totals = totals + stacks.tensors[name].reshape(len(clients), -1).sum(1)
        is_finite = totals.isfinite().tolist()

        # Each array has the shape (clients, ...). The stacks are by name, but a result is by the
        # keys of the ``state_dict``, of which a tied tensor has several.
        names = self._network.names
        arrays = {name: values.cpu().numpy() for name, values in stacks.tensors.items()}
        # Only the tensors of the global model are sent, and frozen ones have no stack.
        shared_arrays = {key: arrays[names[key]] for key in self._weights if names[key] in arrays}
        loss_sums = stacks.loss_sums.tolist()
        results: list[TrainedAhead | None] = []
        for row, client in enumerate(clients):
            if not is_finite[row]:
                results.append(None)
                continue
            shared = {key: values[row] for key, values in shared_arrays.items()}
            # Copy the personal tensors, because the client keeps them, and a view would keep the
            # whole stack in memory.
            personal = {key: np.array(arrays[names[key]][row]) for key in client.recipe.personal}
            results.append(TrainedAhead(shared, personal, loss_sums[row] / client.samples_done))
        return results

    def _step(self, clients: list[_Progress], rows: list[int], stacks: _Stacks) -> None:
        """Train the clients in these rows of the stacks on their next batches."""
        # ``read`` may return copies of the rows, so whatever changes is written back below.
        selection = _StackRows(rows, stacks.loss_sums.device)
        tensors = {name: selection.read(values) for name, values in stacks.tensors.items()}
        losses, gradients = self._gradients(clients, tensors)
        self._add_proximal_term(gradients, tensors)
        self._clip(gradients)

        # Take the optimizer's step for each parameter, with each client's own learning rate.
        factors = np.array([client.learning_rate_factor() for client in clients], np.float64)
        for name, rule in self._rules.items():
            # As in PyTorch, a parameter without a gradient does not even get weight decay.
            if name not in gradients:
                continue
            steps = stacks.steps[name]
            steps[rows] += 1
            state = [selection.read(values) for values in stacks.optimizer_state[name]]
            rule.step(tensors[name], gradients[name], state, steps[rows], factors)
            selection.write(stacks.optimizer_state[name], state)
        selection.write(stacks.tensors.values(), tensors.values())

        # Add the losses, weighted by the number of samples, and load the next batches.
        batch_samples = clients[0].batch_samples  # the same for all of these clients
        loss_sums = selection.read(stacks.loss_sums)
        loss_sums.add_(losses.float() * batch_samples)
        selection.write([stacks.loss_sums], [loss_sums])
        for client in clients:
            client.advance()

    def _gradients(self, clients: list[_Progress], tensors: Tensors) -> tuple[Tensor, Tensors]:
        """Return the clients' losses, and the stacked gradients of the parameters that they use.

        The losses have the shape (clients,). ``tensors`` and the gradients have the shapes
        (clients, ...), with a row for each client.
        """
        # Autograd differentiates by these leaves, which share the memory of the parameters.
        leaves = {name: tensors[name].detach().requires_grad_() for name in self._trainable_names}
        stacks = tensors | leaves
        objective = self._recipe.objective
        first = clients[0]
        # A single client is faster without vmap. Its row must then have the module's memory layout,
        # because dropout masks depend on the layout.
        if len(clients) == 1 and self._is_contiguous:
            with first.generators.active():
                unstacked = {name: values.squeeze(0) for name, values in stacks.items()}
                loss = self._network.loss(objective, unstacked | self._frozen_tensors, first.batch)
                losses = loss.unsqueeze(0)
        else:
            batches = [client.batch for client in clients]
            generators = [client.generators for client in clients]
            trace = self._trace(first.batch, first.shapes)
            losses = self._network.losses(
                objective, stacks, self._frozen_tensors, batches, trace, generators
            )
        gradients = _differentiate(losses, leaves)
        return losses.detach(), gradients

    def _add_proximal_term(self, gradients: Tensors, tensors: Tensors) -> None:
        """Add the gradient of FedProx's penalty on the distance from the global model."""
        mu = self._recipe.proximal_mu
        if not mu:
            return
        for name in gradients.keys() & self._global_tensors.keys():
            center = self._global_tensors[name]
            gradients[name] = gradients[name].add(tensors[name] - center, alpha=mu)

    def _clip(self, gradients: Tensors) -> None:
        """Limit the norm of each client's gradient, taken over all parameters together."""
        max_norm = self._recipe.clip_norm
        if max_norm is None:
            return
        norms_by_parameter = [
            gradient.reshape(len(gradient), -1).norm(dim=1) for gradient in gradients.values()
        ]
        norms = torch.stack(norms_by_parameter).norm(dim=0)
        scales = (max_norm / (norms + _CLIP_EPSILON)).clamp(max=1.0)
        for name, gradient in gradients.items():
            gradients[name] = gradient * along_clients(scales.to(gradient.dtype), gradient)

    def _trace(self, batch: Any, batch_shapes: Hashable) -> Trace:
        """Return what the forward pass does with batches of these shapes, trying it if need be."""
        if batch_shapes not in self._traces:
            if len(self._traces) >= _MAX_TRACES:
                self._traces.clear()
            # Copies, because the forward pass may change its tensors and its batch.
            tensors = {}
            for name in self._stacked_names:
                is_trainable = name in self._trainable_names
                tensors[name] = self._initial_tensors[name].clone().requires_grad_(is_trainable)
            objective = self._recipe.objective
            trace = self._network.trace(
                objective, tensors | self._frozen_tensors, clone_batch(batch)
            )
            self._check_unchanged()
            self._traces[batch_shapes] = trace
        return self._traces[batch_shapes]

    def _count_frozen_writes(self) -> int:
        return sum(tensor._version for tensor in self._frozen_tensors.values())  # noqa: SLF001 - counts the changes in place

    def _check_unchanged(self) -> None:
        self._network.check_unchanged()
        if self._count_frozen_writes() != self._initial_frozen_writes:
            raise NotBatchableError("the module changes a frozen parameter")

    def _to_tensor(self, key: str, array: Any) -> Tensor:
        """Copy an array to the dtype and the device that a key of the ``state_dict`` has."""
        like = self._network.tensors[self._network.names[key]]
        return torch.tensor(array, dtype=like.dtype, device=like.device)


def _differentiate(losses: Tensor, leaves: Tensors) -> Tensors:
    """Return the stacked gradients of the clients' losses, leaving out unused parameters."""
    # Each loss depends only on its client's row, so the gradient of the sum has them all.
    gradients: Sequence[Tensor | None] = torch.autograd.grad(
        losses.sum(), list(leaves.values()), allow_unused=True
    )
    return {
        name: gradient
        for name, gradient in zip(leaves, gradients, strict=True)
        if gradient is not None
    }


def _next_steps(clients: Sequence[_Progress], batch_size: int) -> list[list[int]]:
    """Return the rows of the clients that take a step now, grouped by the shapes of the batches."""
    rows = [row for row, client in enumerate(clients) if client.batch_samples == batch_size]
    if not rows:  # short batches wait until no client has a full one
        rows = [row for row, client in enumerate(clients) if client.batch_samples]
    groups: dict[Hashable, list[int]] = {}
    for row in rows:
        client = clients[row]
        groups.setdefault((client.batch_samples, client.shapes), []).append(row)
    return list(groups.values())
