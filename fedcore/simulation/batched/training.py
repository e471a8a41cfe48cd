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
from torch import Tensor, nn

from fedcore.simulation.batched.errors import NotBatchableError
from fedcore.simulation.batched.generators import ClientGenerators
from fedcore.simulation.batched.network import shapes, stack
from fedcore.simulation.batched.signature import loss_signature
from fedcore.simulation.batched.witness import CHANGED, has_code_between_steps
from fedcore.tasks.batches import Batches
from fedcore.tasks.torch.task import TrainedAhead

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from fedcore.simulation.batched.network import Network, Tensors, Trace
    from fedcore.simulation.batched.optimizers import Rule
    from fedcore.simulation.batched.witness import Step
    from fedcore.tasks.task import Weights, Work
    from fedcore.tasks.torch.task import Recipe

_MAX_TRACES = 256


@dataclass(frozen=True, slots=True)
class PendingClient:
    """A client that is about to train."""

    recipe: Recipe
    work: Work


class _Progress:
    """A client's position in its batches."""

    def __init__(self, member: PendingClient) -> None:
        self.recipe, self._round = member.recipe, member.work.round
        self._indices = Batches(
            self.recipe.samples, self.recipe.batch_size, member.work.epochs, member.work.seed
        )
        self._loaded = self.recipe.load(self._indices, member.work.seed)
        self.generators = ClientGenerators(member.work.seed, self.recipe.device)
        self._losses = loss_signature(self.recipe) if has_code_between_steps(self.recipe) else None
        self.done, self.seen, self.count = -1, 0, 0
        self.batch: Any = None
        self.shapes: Hashable = None
        """Those of the next batch; None after the last."""
        self.advance()

    def advance(self) -> None:
        self.done, self.seen = self.done + 1, self.seen + self.count
        if self.recipe.data_bytes is None:  # a dataset may augment its samples at random
            with self.generators.active():
                self.count, self.batch = next(self._loaded, (0, None))
        else:
            self.count, self.batch = next(self._loaded, (0, None))
        self.shapes = shapes(self.batch) if self.count else None
        if self.count and self._losses is not None and loss_signature(self.recipe) != self._losses:
            raise NotBatchableError(CHANGED)

    def factor(self) -> float:
        schedule = self.recipe.schedule
        return (
            1.0 if schedule is None else schedule(self._round - 1 + self.done / len(self._indices))
        )


class _StackRows:
    """Some rows of the stacks, in ascending order."""

    def __init__(self, rows: list[int], device: torch.device) -> None:
        self._slice = slice(rows[0], rows[-1] + 1)
        self._index = (
            None if rows[-1] - rows[0] == len(rows) - 1 else torch.tensor(rows, device=device)
        )

    def read(self, values: Tensor) -> Tensor:
        """Return the rows of a stack: a view if they are adjacent, and otherwise a copy."""
        return values[self._slice] if self._index is None else values.index_select(0, self._index)

    def write(self, stacks: Iterable[Tensor], changed: Iterable[Tensor]) -> None:
        """Put back what `read` has returned, after it was changed in place."""
        if self._index is not None:
            for values, own in zip(stacks, changed, strict=True):
                values.index_copy_(0, self._index, own)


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
        self._network, self._rules, self._recipe, self._weights, self._traces = (
            network,
            rules,
            recipe,
            weights,
            traces,
        )
        tensors, names = network.tensors, network.names
        shared = set(names) if recipe.shared is None else set(recipe.shared)
        fits = weights.keys() <= shared and all(
            array.shape == tensors[names[name]].shape for name, array in weights.items()
        )
        if not fits or {names[name] for name in weights} != {names[name] for name in shared}:
            raise NotBatchableError("the global model does not match the module")
        self._global = {
            names[name]: self._tensor(name, weights[name]) for name in names if name in weights
        }
        self._start = {name: tensor.detach() for name, tensor in tensors.items()} | self._global
        self._trainable = [name for name, tensor in tensors.items() if tensor.requires_grad]
        self._stacked = [
            name
            for name, tensor in tensors.items()
            if tensor.requires_grad or not isinstance(tensor, nn.Parameter)
        ]
        self._common = {
            name: tensor for name, tensor in self._start.items() if name not in self._stacked
        }
        self._is_contiguous = all(self._start[name].is_contiguous() for name in self._stacked)
        """Whether the rows of the stacks have the module's memory layout, on which dropout masks
        depend."""
        self._changes = self._count_changes()

    def reproduces(self, step: Step) -> bool:
        """Return whether a batch gives the loss and the gradients of a step that was taken
        in turn.
        """
        trace = self._trace(step.batch, shapes(step.batch))
        stacks = {name: step.tensors[name].unsqueeze(0).contiguous() for name in self._stacked}
        leaves = {name: stacks[name].requires_grad_() for name in self._rules}
        losses = self._network.losses(
            self._recipe.objective, stacks, self._common, [step.batch], trace, [step.generators]
        )
        self._check_unchanged()
        gradients: Sequence[Tensor | None] = torch.autograd.grad(
            losses.sum(), list(leaves.values()), allow_unused=True
        )
        return step.matches(
            losses.item(),
            {
                name: one[0].to_dense()
                for name, one in zip(leaves, gradients, strict=True)
                if one is not None
            },
        )

    def client_bytes(self, step: Step, samples: int) -> int:
        """Estimate from a step the memory that each client of a batch needs, if none has more than
        ``samples``.
        """
        copies = {
            name: 2 + (self._rules[name].slots if name in self._rules else 0)
            for name in self._trainable
        }
        tensors = sum(self._start[name].nbytes * copies.get(name, 1) for name in self._stacked)
        saved = (
            self._trace(step.batch, shapes(step.batch)).saved_bytes
            * min(samples, self._recipe.batch_size)
            // step.count
        )
        return tensors + 2 * saved  # the activations, and their gradients

    def train(self, members: Sequence[PendingClient]) -> list[TrainedAhead | None]:
        """Return each client's result; None if it is not finite, or if the work was superseded.

        Larger clients should come first.
        """
        clients, size = list(map(_Progress, members)), len(members)
        stacks = {
            name: self._start[name]
            .expand(size, *self._start[name].shape)
            .clone(memory_format=torch.contiguous_format)
            for name in self._stacked
        }
        for row, member in enumerate(members):
            for name, array in member.recipe.personal.items():
                stacks[self._network.names[name]][row] = self._tensor(name, array)
        state = {
            name: [torch.zeros_like(stacks[name]) for _ in range(rule.slots)]
            for name, rule in self._rules.items()
        }
        steps = {name: np.zeros(size) for name in self._rules}
        loss_sums = torch.zeros(size, device=self._recipe.device)
        while groups := _next_steps(clients, self._recipe.batch_size):
            for rows in groups:
                self._step([clients[row] for row in rows], rows, stacks, state, steps, loss_sums)
            if members[0].work.superseded():
                return [None] * size
        self._check_unchanged()
        finite = (
            sum((stacks[name].reshape(size, -1).sum(1) for name in self._trainable), loss_sums)
            .isfinite()
            .tolist()
        )
        arrays, sums = (
            {name: values.cpu().numpy() for name, values in stacks.items()},
            loss_sums.tolist(),
        )
        sent = {
            name: arrays[own]
            for name in self._weights
            if (own := self._network.names[name]) in arrays
        }

        def result(row: int) -> TrainedAhead:
            personal = {
                name: np.array(arrays[self._network.names[name]][row])
                for name in members[row].recipe.personal
            }
            return TrainedAhead(
                {name: values[row] for name, values in sent.items()},
                personal,
                sums[row] / clients[row].seen,
            )

        return [result(row) if finite[row] else None for row in range(size)]

    def _step(
        self,
        clients: list[_Progress],
        rows: list[int],
        stacks: Tensors,
        state: dict[str, list[Tensor]],
        steps: dict[str, Any],
        loss_sums: Tensor,
    ) -> None:
        """Train the clients in these rows of the stacks on their next batches."""
        chosen = _StackRows(rows, loss_sums.device)
        tensors = {name: chosen.read(values) for name, values in stacks.items()}
        losses, gradients = self._gradients(clients, tensors)
        self._adjust(gradients, tensors)
        factors = np.array([client.factor() for client in clients], np.float64)
        for name, rule in self._rules.items():
            if name in gradients:
                steps[name][rows] += 1
                own = list(map(chosen.read, state[name]))
                rule.step(tensors[name], gradients[name], own, steps[name][rows], factors)
                chosen.write(state[name], own)
        chosen.write(stacks.values(), tensors.values())
        chosen.write([loss_sums], [chosen.read(loss_sums).add_(losses.float() * clients[0].count)])
        for client in clients:
            client.advance()

    def _gradients(self, clients: list[_Progress], tensors: Tensors) -> tuple[Tensor, Tensors]:
        """Return the clients' losses, and the stacked gradients of the parameters that these depend
        on.
        """
        leaves = {name: tensors[name].detach().requires_grad_() for name in self._trainable}
        objective, first = self._recipe.objective, clients[0]
        if len(clients) == 1 and self._is_contiguous:  # faster without vmap
            with first.generators.active():
                own = {name: values.squeeze(0) for name, values in (tensors | leaves).items()}
                losses = self._network.loss(objective, own | self._common, first.batch).unsqueeze(0)
        else:
            batches, generators = (
                [client.batch for client in clients],
                [client.generators for client in clients],
            )
            trace = self._trace(first.batch, first.shapes)
            losses = self._network.losses(
                objective, tensors | leaves, self._common, batches, trace, generators
            )
        gradients: Sequence[Tensor | None] = torch.autograd.grad(
            losses.sum(), list(leaves.values()), allow_unused=True
        )
        return losses.detach(), {
            name: gradient
            for name, gradient in zip(leaves, gradients, strict=True)
            if gradient is not None
        }

    def _adjust(self, gradients: Tensors, tensors: Tensors) -> None:
        """Add the proximal term to each client's gradient, and clip it."""
        if self._recipe.proximal_mu:
            for name in gradients.keys() & self._global.keys():
                gradients[name] = gradients[name].add(
                    tensors[name] - self._global[name], alpha=self._recipe.proximal_mu
                )
        if self._recipe.clip_norm is not None:
            norms = torch.stack(
                [gradient.reshape(len(gradient), -1).norm(dim=1) for gradient in gradients.values()]
            ).norm(dim=0)
            # As in clip_grad_norm_.
            scales = (self._recipe.clip_norm / (norms + 1e-6)).clamp(max=1.0)
            for name, gradient in gradients.items():
                gradients[name] = gradient * scales.to(gradient.dtype).view(
                    -1, *[1] * (gradient.ndim - 1)
                )

    def _trace(self, batch: Any, key: Hashable) -> Trace:
        if key not in self._traces:
            if len(self._traces) >= _MAX_TRACES:
                self._traces.clear()
            tensors = {
                name: self._start[name].clone().requires_grad_(name in self._trainable)
                for name in self._stacked
            }
            batch = stack([batch], lambda parts: parts[0].clone())
            trace = self._network.trace(self._recipe.objective, tensors | self._common, batch)
            self._check_unchanged()
            self._traces[key] = trace
        return self._traces[key]

    def _count_changes(self) -> int:
        return sum(tensor._version for tensor in self._common.values())  # noqa: SLF001 - counts the changes in place

    def _check_unchanged(self) -> None:
        self._network.check_unchanged()
        if self._count_changes() != self._changes:
            raise NotBatchableError("the module changes a frozen parameter")

    def _tensor(self, name: str, array: Any) -> Tensor:
        like = self._network.tensors[self._network.names[name]]
        return torch.tensor(array, dtype=like.dtype, device=like.device)


def _next_steps(clients: Sequence[_Progress], batch_size: int) -> list[list[int]]:
    """Return the rows of the clients that take their next step together."""
    full = [row for row, client in enumerate(clients) if client.count == batch_size]
    groups: dict[Hashable, list[int]] = {}
    for row in full or (row for row, client in enumerate(clients) if client.count):
        groups.setdefault((clients[row].count, clients[row].shapes), []).append(row)
    return list(groups.values())
