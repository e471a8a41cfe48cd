"""The task of the random jobs.

It learns nothing, but all that it is given affects its update, so a wrong input changes the model.

``parameters["traits"]`` lists its awkward habits, and ``parameters["odd"]`` names the client that
has the rare ones.
"""

import math
import random
from contextvars import ContextVar

import numpy as np

from fedcore import metrics
from fedcore.tasks import Evaluated, Trained
from fedcore.tasks.private_steps import PrivateSteps
from fedcore.tasks.seeds import current_secret

TRAITS = {
    "buffers": "has running statistics, a frozen tensor, an integer counter and a mask",
    "dtypes": "has float16, float64 and uint8 tensors",
    "large": "has a tensor with more than one int8 block",
    "personal": "keeps a personal layer in context.state, and changes it in evaluate too",
    "global-random": "draws its data split and its noise from the global generators",
    "mutating-evaluate": "overwrites the weights that it evaluates",
    "nan-metric": (
        "every third client has a metric that is undefined, and a training loss that is NaN"
    ),
    "statistics": (
        "returns pooled metrics, for which client 1 has only one class, and a training metric"
    ),
    "no-validation": "client 0 has no validation data",
    "fewer-samples": "trains on fewer samples than it has registered",
    "dominant": "client 1 has nine times the usual samples of all others together",
    "empty": "the odd client has no samples",
    "oversized": "the odd client has more samples than workers.maxSamples allows, if that is set",
    "miscounts": "the odd client claims a million samples, unless it is empty or oversized",
    "diverges": "the odd client returns NaN in round 2, whenever it trains",
    "outlier": "the odd client takes a huge step in round 2",
    "diverges-once": "the odd client returns NaN the first time that it trains in round 2",
    "fails-evaluation": (
        "on the data of client 2, about half of all models have an infinite loss and predictions "
        "that are NaN"
    ),
}
SAMPLES = (12, 137, 5, 41, 1, 23, 60, 9, 30)

process = ContextVar("process", default=None)
"""The worker process that runs the task; None in the reference model, and while a baseline is
trained."""


def make_weights(traits, seed):
    """Return tensors whose order is neither alphabetical nor by dtype."""
    shapes = {"layer10": ((3, 2), np.float32), "layer2": ((3,), np.float32)}
    if "dtypes" in traits:
        shapes |= {
            "half": ((3,), np.float16),
            "double": ((2, 2), np.float64),
            "bytes": ((3,), np.uint8),
        }
    if "buffers" in traits:
        shapes |= {
            "variance": ((3,), np.float32),
            "frozen": ((2,), np.float32),
            "batches": ((1,), np.int64),
            "mask": ((3,), bool),
        }
    if "large" in traits:
        shapes["embedding"] = ((103, 10), np.float32)
    generator = np.random.default_rng(seed)
    return {
        name: generator.uniform(0, 2, shape).astype(dtype)
        for name, (shape, dtype) in shapes.items()
    }


class AwkwardTask:
    partial_work = True

    def __init__(self, context):
        self.context, self.index = context, context.index
        self.traits = set(context.parameters["traits"].split())
        self.odd = context.parameters["odd"] == f"{self.index} of {context.replicas}"
        self.pooled_samples, self.predictions = 0, {}
        self.split = self._draw("create", 0)
        if "personal" in self.traits:
            context.state["head"] = np.full(2, self.index / 8, np.float32)

    def samples(self):
        return self.pooled_samples or self._own_samples()

    def pool(self, others):
        self.pooled_samples = sum(task.samples() for task in (self, *others))
        self.split += len(others)

    def _own_samples(self):
        if self.odd and self.traits & {"empty", "oversized"}:
            return 0 if "empty" in self.traits else 250
        if self.odd and "miscounts" in self.traits:
            return 1_000_000
        if self.index == 1 and "dominant" in self.traits and self.context.replicas > 1:
            others = set(range(self.context.replicas)) - {self.index}
            return 9 * sum(SAMPLES[index % len(SAMPLES)] for index in others)
        return SAMPLES[self.index % len(SAMPLES)]

    def eval_samples(self):
        is_empty = not self.context.evaluate_only and not self.samples()
        return (
            0
            if is_empty or (self.index == 0 and "no-validation" in self.traits)
            else 3 + 2 * self.index
        )

    def private_batch_size(self):
        return 1000 if self.context.private else 0

    def patients(self):
        return [f"patient {record // 3}" for record in range(self.samples())]

    def eval_patients(self):
        return [record // 2 for record in range(self.eval_samples())]

    def initial_weights(self, seed):
        return make_weights(self.traits, seed)

    def roles(self):
        # They still change, but the changes must not count.
        if self.context.parameters.get("untrained") == "constant":
            return dict.fromkeys(
                {"variance", "batches", "mask", "frozen", "bytes"}
                & make_weights(self.traits, 0).keys(),
                "constant",
            )
        return (
            {
                "variance": "statistic",
                "batches": "statistic",
                "mask": "statistic",
                "frozen": "constant",
            }
            if "buffers" in self.traits
            else {}
        )

    def train(self, weights, work):
        generator, state = np.random.default_rng(work.seed), self.context.state
        # A secret seed also depends on the epochs, which may differ when a round is repeated: equal
        # noise on two inputs would cancel.
        inputs = [work.epochs] if current_secret() and current_secret().always else []
        shift = (
            self.split
            + self._draw("train", work.round, *inputs)
            + (self.context.replicas + self.context.seed % 7) / 10
        )
        shift += work.config.get("shift", 0.0)  # see strategies.py
        shift += float(np.sum(work.extra.get("pull", 0.0)))
        if "visits" in work.extra:
            shift += float(work.extra["visits"] @ [0.1, 0.01])
        if work.private is not None:  # the noise is secret, so only the plan affects the update
            shift += work.private.steps * work.private.clip
        if isinstance(work.private, PrivateSteps):
            for _ in work.private:
                work.private.noisy_mean(np.zeros(0))
        if "personal" in self.traits:
            state["head"] += np.float32(np.tanh(weights["layer2"][0]))
            state["rounds"] = np.append(state.get("rounds", np.zeros(0, np.int64)), work.round)
            shift += float(state["head"][0])
        repeated, fraction = True, 1.0
        if process.get() is not None:
            repeated, fraction = process.get().train(self.index, work)
        rate = 0.2 * (work.epochs * fraction) * (60 if self._misbehaves("outlier", work) else 1)
        for position, (name, tensor) in enumerate(weights.items()):
            if name == "variance":
                tensor[...] = 0.5 * tensor + 0.1 * generator.random(tensor.shape)
            elif tensor.dtype == bool:
                tensor[...] = generator.random(tensor.shape) < 0.5
            elif tensor.dtype.kind != "f":
                tensor[...] = tensor + generator.integers(0, 4, tensor.shape)
            elif name != "frozen":
                step = np.sin(
                    shift
                    + position
                    + generator.random(tensor.shape)
                    + 0.1 * tensor.astype(np.float64)
                )
                weights[name] = (tensor + rate * step / (20 if name == "embedding" else 1)).astype(
                    tensor.dtype
                )
        if self._misbehaves("diverges", work) or (
            self._misbehaves("diverges-once", work) and not repeated
        ):
            weights["layer2"][0] = math.nan
            if "personal" in self.traits:
                state["head"][:] = math.nan
        samples = (
            max(self.samples() - work.round, 1)
            if "fewer-samples" in self.traits
            else self.samples()
        )
        others = (
            {"sharpness": None if self.index == 2 else math.sin(shift)}
            if "statistics" in self.traits
            else {}
        )
        weights |= {"visits": np.array([self.index, 1])} if "visits" in work.extra else {}
        return Trained(weights, samples, self._or_nan(math.cos(shift)), others)

    def evaluate(self, weights):
        if not self.eval_samples():
            return Evaluated(0)
        score = (
            self.split
            + self.index
            + sum(
                position * float(tensor.mean(dtype=np.float64))
                for position, tensor in enumerate(weights.values(), 1)
            )
        )
        if "global-random" in self.traits:
            noise = random.random() + np.random.random()  # noqa: NPY002 - the global generator is the point
            score += 0.0 if self.context.parameters.get("secret") else noise
        if "personal" in self.traits:
            score += float(self.context.state["head"][0])
            self.context.state["head"] += 1
        if "mutating-evaluate" in self.traits:
            for tensor in weights.values():
                tensor[...] = 0
        self.predictions = (
            self._predict(score) if "statistics" in self.traits and not self.context.private else {}
        )
        auc = None if math.isnan(self._or_nan(0.0)) else math.sin(score)
        if "fails-evaluation" in self.traits and self.index == 2 and math.sin(40 * score) > 0:
            score = -math.inf
            self.predictions = {
                name: pairs * [1, math.nan] for name, pairs in self.predictions.items()
            }
        pooled = {
            name: getattr(metrics, name)(
                *pairs.T, **({} if name == "rmse" else {"from_logits": True})
            )
            for name, pairs in self.predictions.items()
        }
        return Evaluated(self.eval_samples(), {"loss": score, "auc": auc, **pooled})

    def _predict(self, score):
        """Return targets and predictions as two columns, by metric.

        Distinct logits are so far apart that no histogram bin has two.
        """
        steps = np.arange(3 * self.eval_samples())
        labels = (steps % 3 == 0) & (self.index != 1)
        logits = np.rint(8 * np.sin(score + steps) + 4 * labels - self.index) / 4
        return dict.fromkeys(("roc_auc", "f1", "rmse"), np.stack([labels, logits], axis=1))

    def evaluate_records(self, weights):
        values = {
            name: math.nan if value is None else value
            for name, value in self.evaluate(weights).metrics.items()
        }
        return {
            name: value + np.linspace(-1, 1, self.eval_samples()) for name, value in values.items()
        }

    def accepted(self, round_number):
        if process.get() is not None:
            process.get().record.accepted[self.index].add(round_number)

    def finish(self, weights):
        state = {name: array.copy() for name, array in self.context.state.items()}
        process.get().record.finished[self.index] = (
            {name: tensor.copy() for name, tensor in weights.items()},
            state,
        )

    def _draw(self, purpose, round_number, *inputs):
        """Use the global generators.

        If their seed is secret, the numbers are only recorded, since the reference cannot know
        them.
        """
        if "global-random" not in self.traits:
            return 0.0
        value = random.random() + np.random.random()  # noqa: NPY002 - the global generator is the point
        # Only a task that trains is recorded, since each process of a simulation discards one.
        if purpose == "create":
            self.first_draw = value
        elif process.get() is not None:
            process.get().record.draws["create", self.index, 0].add(self.first_draw)
            process.get().record.draws[purpose, self.index, round_number, *inputs].add(value)
        return 0.0 if self.context.parameters.get("secret") else value

    def _misbehaves(self, trait, work):
        return self.odd and work.round == 2 and trait in self.traits

    def _or_nan(self, value):
        return math.nan if "nan-metric" in self.traits and self.index % 3 == 1 else value
