"""Whether ``balanced`` stays stable if sites differ widely, and local training nearly converges.

Each federation has 2 to 8 sites, whose sizes and speeds are up to 30 times apart. Every rule gets
the time of 20 rounds of waiting, on a virtual clock. A ``ratio`` is its loss on held-out data, over
the last three rounds, divided by that of waiting. A run has *diverged* if it ends with a higher
loss than the untrained model.
"""

from __future__ import annotations

import math
from collections import defaultdict
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from bench.harness.figures import tell
from bench.stragglers.curves import for_json
from bench.stragglers.virtual import VirtualJob, VirtualSites
from fedcore.tasks import Batches, Trained, Weights, Work

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

_ROUNDS = 20
_MAX_SPREAD = 30
_BATCH_SIZE = 16
_HELD_OUT = 500
_FEATURES = 5
_TOKENS = 12
_LENGTH = 8


class _Ending(NamedTuple):
    seed: int
    ratio: float
    has_diverged: bool


class _Regression:
    """The task of one site: a linear or logistic model whose coefficients are ``truth``."""

    def __init__(
        self, kind: str, size: int, truth: NDArray[Any], random: np.random.Generator
    ) -> None:
        self._is_logistic = kind == "logistic"
        self._size = size
        rows = size + _HELD_OUT
        own_means = random.normal(0, 0.5, _FEATURES)
        self._inputs = random.normal(own_means, 1, (rows, _FEATURES))
        expected = self._predict(self._inputs, truth)
        if self._is_logistic:
            self._targets = random.binomial(1, expected).astype(float)
        else:
            self._targets = random.normal(expected, 0.3)

    def _predict(self, inputs: NDArray[Any], coefficients: NDArray[Any]) -> NDArray[Any]:
        scores: NDArray[Any] = inputs @ coefficients
        return (1 + np.tanh(scores / 2)) / 2 if self._is_logistic else scores

    def initial_weights(self, _seed: int) -> Weights:
        return {"coefficients": np.zeros(_FEATURES)}

    def train(self, weights: Weights, work: Work) -> Trained:
        # At these rates, even the 20 batches of the smallest site get most of the way.
        rate = 0.5 if self._is_logistic else 0.1
        batches = Batches(self._size, _BATCH_SIZE, work.epochs, work.seed)
        for step, rows in enumerate(batches, 1):
            inputs = self._inputs[rows]
            errors = self._predict(inputs, weights["coefficients"]) - self._targets[rows]
            weights["coefficients"] -= rate * errors @ inputs / len(rows)
            work.report(step / len(batches))
            if work.should_stop():
                break
        return Trained(weights, self._size)

    def loss(self, weights: Weights) -> float:
        scores = self._inputs[self._size :] @ weights["coefficients"]
        targets = self._targets[self._size :]
        if self._is_logistic:
            return float(np.mean(np.logaddexp(0, scores) - targets * scores))
        return float(np.mean((scores - targets) ** 2))


class _Transformer:
    """The task of one site: predict the next token of a Markov chain with the logits ``truth``."""

    def __init__(self, size: int, truth: NDArray[Any], random: np.random.Generator) -> None:
        import torch

        from bench.stragglers.transformer import NextToken
        from fedcore.tasks import TorchTask

        # The largest logit after adding Gumbel noise is a sample from the softmax.
        rows = size + _HELD_OUT
        columns = [random.integers(_TOKENS, size=rows)]
        for _ in range(_LENGTH):
            noisy_logits = truth[columns[-1]] + random.gumbel(size=(rows, _TOKENS))
            columns.append(noisy_logits.argmax(axis=1))
        tokens = torch.tensor(np.column_stack(columns))

        self._task = TorchTask(
            module=lambda: NextToken(_TOKENS, _LENGTH),
            optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
            loss=torch.nn.CrossEntropyLoss(),
            train_data=(tokens[:size, :-1], tokens[:size, -1]),
            eval_data=(tokens[size:, :-1], tokens[size:, -1]),
            batch_size=_BATCH_SIZE,
            eval_batch_size=_HELD_OUT,
        )
        self.initial_weights = self._task.initial_weights
        self.train = self._task.train

    def loss(self, weights: Weights) -> Any:
        return self._task.evaluate(weights).metrics["loss"]


def draw_sites(kind: str, seed: int) -> VirtualSites:
    """Draw a federation for a ``linear``, ``logistic`` or ``transformer`` model."""
    random = np.random.default_rng(seed)
    count = random.integers(2, 9)
    min_batches = 4 if kind == "transformer" else 20
    sizes = _BATCH_SIZE * np.rint(min_batches * _MAX_SPREAD ** random.random(count)).astype(int)
    epoch_seconds = sizes * _MAX_SPREAD ** random.random(count)

    # The sites' true models are the same, or differ by a tenth or by three tenths of their scale.
    disagreement = random.choice([0, 0.1, 0.3])
    shape = (_TOKENS, _TOKENS) if kind == "transformer" else (_FEATURES,)
    common = random.normal(size=shape)
    tasks: list[Any] = []
    for size in sizes.tolist():
        truth = random.normal(common, disagreement)
        if kind == "transformer":
            tasks.append(_Transformer(size, 2 * truth, random))
        else:
            tasks.append(_Regression(kind, size, truth, random))

    def score(weights: Weights) -> dict[str, float]:
        losses = [task.loss(weights) for task in tasks]
        return {"loss": float(np.average(losses, weights=sizes))}

    return VirtualSites(tasks, epoch_seconds / epoch_seconds.min(), score)


def compare_rules(kind: str, seed: int, rules: Sequence[str]) -> dict[str, _Ending]:
    """Return how waiting, which is ``fixed``, and each rule end in one federation."""
    sites = draw_sites(kind, seed)
    initial_loss = sites.score(sites.tasks[0].initial_weights(seed))["loss"]
    waiting = VirtualJob(sites, "fixed", seed).run(rounds=_ROUNDS)
    budget = waiting.seconds[-1]
    losses = {"fixed": waiting.after(_ROUNDS, "loss")}
    for rule in rules:
        with np.errstate(all="ignore"):  # a run may diverge
            curve = VirtualJob(draw_sites(kind, seed), rule, seed).run(seconds=budget)
        loss = curve.after(curve.rounds_within(budget), "loss")
        losses[rule] = math.inf if math.isnan(loss) else loss
    return {
        rule: _Ending(seed, loss / losses["fixed"], has_diverged=loss > initial_loss)
        for rule, loss in losses.items()
    }


def measure_stability(regressions: int, transformers: int, rules: Sequence[str]) -> dict[str, Any]:
    """Return the figures by kind of model and by rule."""
    seeds = {
        "linear": range(0, regressions, 2),
        "logistic": range(1, regressions, 2),
        "transformer": range(transformers),
    }
    results: dict[str, Any] = {}
    for kind, own_seeds in seeds.items():
        endings = defaultdict(list)
        for seed in own_seeds:
            for rule, ending in compare_rules(kind, seed, rules).items():
                endings[rule].append(ending)
        results[kind] = {rule: _summarize(found) for rule, found in endings.items()}
        for rule, figures in results[kind].items():
            tell(f"{kind:12} {rule:14} {figures}")
    return results


def _summarize(endings: Sequence[_Ending]) -> dict[str, Any]:
    worst = max(endings, key=lambda ending: ending.ratio)
    return {
        "federations": len(endings),
        "diverged": sum(ending.has_diverged for ending in endings),
        "median_ratio": for_json(median(ending.ratio for ending in endings)),
        "worst_ratio": for_json(worst.ratio),
        "worst_seed": worst.seed,
    }
