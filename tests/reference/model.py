"""What a job computes, in plain numpy.

This is the specification: it imports nothing of the product, and has no processes or network.

A job does not define which updates arrive in time (but see `is_awaited`), nor after how many
epochs the policy ``balanced`` stops a worker. `Timing` supplies both.
Everything else follows from the job and its task. Secure aggregation appears only where it rounds
large tensors or withholds metrics.

Arithmetic is in float64. A tensor is rounded to its dtype wherever it is stored or sent.
"""

import hashlib
import math
import random
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from fractions import Fraction
from itertools import accumulate
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np

OPTIMIZERS = {
    "fedavgm": {"learningRate": 1.0, "momentum": 0.9},
    "nesterov": {"learningRate": 0.7, "momentum": 0.9},
    "fedadagrad": {"learningRate": 0.01, "beta1": 0.0, "tau": 0.001},
    "fedadam": {"learningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001},
    "fedyogi": {"learningRate": 0.01, "beta1": 0.9, "beta2": 0.99, "tau": 0.001},
}


class Job:
    """The fields that define the result, with their defaults.

    ``spec`` maps paths such as ``quorum.percent`` to values.
    """

    def __init__(self, spec):
        get = spec.get
        self.seed, self.rounds, self.parameters = (
            get("seed", 0),
            spec["rounds"],
            get("task.parameters", {}),
        )
        self.simulated = "simulation.clients" in spec
        self.evaluators, self.sites = get("workers.evaluators", 0), len(get("workers.sites", ()))
        self.workers = spec["workers.replicas"] - self.evaluators
        self.clients = get("simulation.clients", self.workers)
        self.per_round = min(
            get("simulation.clientsPerRound") or get("quorum.workersPerRound") or self.clients,
            self.clients,
        )
        self.max_client_samples = get("workers.maxSamples", math.inf)
        self.epochs, self.evaluate_every = (
            get("workload.epochs", 1.0),
            get("evaluation.everyRounds", 1),
        )
        self.grace_seconds = get("quorum.graceSeconds")
        self.metric, self.mode, self.target, self.patience = (
            get(f"evaluation.{name}") for name in ("metric", "mode", "target", "patience")
        )
        self.min_delta, self.baselines = (
            get("evaluation.minDelta", 0.0),
            get("evaluation.baselines", False),
        )
        self.algorithm = get("aggregation.algorithm", "fedavg")
        self.has_equal_weights = get("aggregation.weighting") == "equal"
        self.strategy = get("strategy.entrypoint", "").partition(":")[2]
        self.strategy_scale, self.visits = (
            float(get("strategy.parameters", {}).get("scale", 1)),
            np.zeros(2, np.int64),
        )
        self.optimizer = get("aggregation.serverOptimizer")
        given = {name: float(value) for name, value in get("aggregation.parameters", {}).items()}
        self.settings = {"trim": 0.2, "group": 2} | OPTIMIZERS.get(self.optimizer, {}) | given
        self.clip_norm = get("aggregation.clipNorm")
        self.max_norm = get("aggregation.maxNorm")
        self.secure = (
            get("security.secureAggregation.mode", "required" if get("workers.sites") else "off")
            == "required"
        )
        self.min_epochs = get("workload.minEpochs", self.epochs / (2 if self.secure else 10))
        if get("workload.policy", "fixed") == "fixed":
            self.min_epochs = self.epochs
        self.coarse = self.secure and self.sites and get("task.disclosure") != "detailed"
        self.colluding = get("security.secureAggregation.colluding", 1)
        self.min_cohort = max(
            get("security.secureAggregation.minimumCohort", 3), self.colluding + 2
        )
        self.compression = get("transport.compression", False)
        self.exact_bytes = get("transport.exactBytes", 2**22)
        self.client_private = get("privacy.unit") == "client"
        self.private = "privacy.epsilon" in spec and not self.client_private
        self.by_patient = get("privacy.unit") == "patient"
        self.metric_ranges = {
            one["name"]: (one.get("min", 0), one["max"]) for one in get("privacy.metrics", ())
        }
        self.reveals_metrics = (
            "privacy.epsilon" not in spec
            or get("privacy.revealMetrics", False)
            or bool(self.metric_ranges)
        )
        self.private_clip = get("privacy.clip", 1.0)


@dataclass
class Timing:
    on_time: dict[int, set[int]]
    """By round: the clients whose updates arrived while it was open."""
    epochs: dict[tuple[int, int], float]
    """By client and round."""
    answered: dict[int, set[int]]
    """By round: the simulated clients whose process answered in time, whether or not they were
    sampled."""
    unknown: set[int]
    """The clients of which the coordinator did not know during the final evaluation."""
    cohorts: dict[int, list[list[int]]]
    """By round: the members of each secure sum, including those whose updates did not arrive."""
    stopping: set[int] | None = None
    """If training has stopped early: the clients whose updates arrived in the round that was then
    aborted."""


@dataclass
class Secrets:
    """What the coordinator has drawn for a round with client-level privacy."""

    sampling_key: bytes
    noise_multiplier: float
    draw: Callable
    """Returns the rounded Gaussian noise of a tensor, given its standard deviation and the number
    of values."""


@dataclass
class Update:
    client: int
    round: int
    weights: dict
    samples: int
    loss: dict
    state: dict | list
    residual: dict | None = None
    weight: int = 0
    """In the mean."""


@dataclass
class Result:
    models: list = field(default_factory=list)
    """The global model after each round, beginning with the initial one."""
    rounds: dict = field(default_factory=dict)
    failed: dict = field(default_factory=dict)
    """By round: the names of the metrics that have failed."""
    metrics: dict = field(default_factory=dict)
    """By round, for its global model."""
    pooled: dict = field(default_factory=dict)
    """By round: the names of the metrics that are not means of the clients' values."""
    clients: dict = field(default_factory=dict)


# Random choices


def derive_seed(*parts):
    return (
        int.from_bytes(hashlib.sha256(":".join(map(str, parts)).encode()).digest()[:4], "big") >> 1
    )


def sampling_order(job, round_number):
    """Return all clients in the order in which a round samples them: a Fisher-Yates shuffle."""
    rest, order = list(range(job.clients)), []
    while rest:
        chosen = derive_seed("draw", job.seed, round_number, len(rest) - 1) % len(rest)
        order.append(rest[chosen])
        rest[chosen] = rest[-1]
        rest.pop()
    return order


def poisson_sample(job, round_number, key):
    """Include each client with the probability per_round / clients, independently of the others."""
    stream = hashlib.shake_256(key + round_number.to_bytes(8)).digest(8 * job.clients)
    return {
        i
        for i in range(job.clients)
        if int.from_bytes(stream[8 * i : 8 * i + 8], "little") * job.clients < job.per_round * 2**64
    }


def seed_global_generators(*parts):
    """Seed them before each call of the task.

    Sites and workers of private jobs use secret seeds instead.
    """
    seed = int.from_bytes(
        hashlib.sha256("".join(f"{part}:" for part in parts).encode()).digest()[:8]
    )
    random.seed(seed)
    np.random.seed(seed % 2**32)  # noqa: NPY002 - the global generator is the point


# Tensors


def wide(tensor):
    return tensor.astype(np.float64)


def rounded(values, like):
    """Round to the nearest value of a tensor's dtype, ties to even."""
    return np.asarray(values if like.dtype.kind == "f" else np.rint(values)).astype(like.dtype)


def weighted_mean(tensors, weights):
    # The mean of quantized updates can lie exactly between two float32 scales. In a float64 tensor,
    # the last bit then decides between them, so its sum must be exact.
    if tensors[0].dtype == np.float64:
        exact = np.frompyfunc(Fraction, 1, 1)
        total = sum(exact(tensor) * weight for tensor, weight in zip(tensors, weights, strict=True))
        return np.array(total / sum(weights), np.float64)
    return sum(
        wide(tensor) * weight for tensor, weight in zip(tensors, weights, strict=True)
    ) / sum(weights)


def norm(weights, base, trained):
    return math.sqrt(sum(np.sum((wide(weights[name]) - base[name]) ** 2) for name in trained))


def clip(weights, base, trained, limit):
    """Scale the delta down so that its L2 norm is within the limit after rounding (Sun et al.,
    2019, arXiv:1911.07963).
    """
    if limit is None or (length := norm(weights, base, trained)) <= limit:
        return weights
    for margin in (2**-20, 2**-14, 2**-8, 2**-4, 2**-2, 0.51):
        factor = limit / length * (1 - margin)
        clipped = weights | {
            name: rounded(base[name] + factor * (wide(weights[name]) - base[name]), base[name])
            for name in trained
        }
        if norm(clipped, base, trained) < limit:
            break
    return clipped


def quantize(delta):
    """Round to int8, with a float32 scale for every 1,024 values."""
    blocks = np.split(delta.ravel(), range(1024, delta.size, 1024))
    scales = [float(np.float32(np.abs(block).max() / 127)) or 1.0 for block in blocks]
    return np.concatenate(
        [np.rint(block / scale) * scale for block, scale in zip(blocks, scales, strict=True)]
    ).reshape(delta.shape)


def transmit(weights, base, trained, residual):
    """Return the weights as they are received, and the new residual: error feedback (Karimireddy et
    al., 2019, arXiv:1901.09847).
    """
    received, left = dict(weights), {}
    for name in trained:
        delta = wide(weights[name]) - base[name] + residual.get(name, 0.0)
        received[name] = rounded(base[name] + quantize(delta), base[name])
        left[name] = (delta - (wide(received[name]) - base[name])).astype(np.float32)
    return received, left


# Metrics


class Measure(NamedTuple):
    """One metric of one or more clients."""

    samples: int
    value: float | None
    """The client's own value, or the mean of those of the clients that have one."""
    pairs: np.ndarray | None = None
    """Targets and predictions, if the metric is pooled."""
    failed: bool = False
    """Whether it is NaN or infinite at one of the clients. It then has no value."""


def compute(name, pairs, min_class=1):
    """Return a pooled metric from its definition, or None if it is undefined."""
    labels, scores = pairs.T
    if name == "rmse":
        return math.sqrt(np.mean((labels - scores) ** 2))
    positive, negative = scores[labels == 1], scores[labels == 0]
    if name == "f1":
        return (
            2 * np.sum(positive > 0) / denominator
            if (denominator := len(positive) + np.sum(scores > 0))
            else None
        )
    return (
        np.mean(np.sign(positive[:, None] - negative)) / 2 + 0.5
        if min(len(positive), len(negative)) >= min_class
        else None
    )


def pool(reports, min_reports=1):
    """Combine the metrics of several clients.

    Values are weighted by samples, and a metric is pooled only if all clients allow that.
    """
    pooled = {}
    for name in {name for report in reports for name in report}:
        own = [report[name] for report in reports if name in report]
        known = [one for one in own if one.value is not None]
        samples = sum(one.samples for one in known)
        pairs = (
            np.concatenate([one.pairs for one in own])
            if all(one.pairs is not None for one in own)
            else None
        )
        if any(one.failed for one in own):
            pooled[name] = Measure(0, None, failed=True)
        elif len(own) >= min_reports:
            pooled[name] = Measure(
                samples,
                sum(one.samples * one.value for one in known) / samples if known else None,
                pairs,
            )
    return pooled


def values_of(measures):
    values = {
        name: one.value if one.pairs is None else compute(name, one.pairs)
        for name, one in measures.items()
    }
    return {name: value for name, value in values.items() if value is not None}


def without_histograms(measures):
    """Return what a client sends if the scores of single records must not be revealed: its own AUC,
    if it has one.
    """
    own = {
        name: one._replace(pairs=None) if name == "roc_auc" else one
        for name, one in measures.items()
    }
    return {
        name: one
        for name, one in own.items()
        if one.value is not None or one.pairs is not None or one.failed
    }


def with_coarse_bins(job, groups):
    """Replace each logit by its bin.

    ``groups`` has (validation samples, metrics) by index; only the samples of sites decide the
    bins.
    """
    totals = []
    for group in groups:
        holders = {
            index: samples
            for index, (samples, own) in group.items()
            if "roc_auc" in own and own["roc_auc"].pairs is not None
        }
        if len(holders) >= job.min_cohort:
            counts = sorted(samples for index, samples in holders.items() if index < job.sites)
            totals.append(sum(counts[:-1] + counts[-2:-1]))
    bins = 2 ** int(math.log2(np.clip(min(totals, default=0) / 8, 2, 128)))

    def coarse(name, one):
        if name != "roc_auc" or one.pairs is None:
            return one
        return one._replace(
            pairs=np.column_stack(
                [one.pairs[:, 0], np.floor(bins / (1 + np.exp(-one.pairs[:, 1] / 1.5)))]
            )
        )

    return [
        [{name: coarse(name, one) for name, one in own.items()} for _, own in group.values()]
        for group in groups
    ]


def _start_again(best, aside, compared, covered):
    """Return the best version for other data, and the version and coverage that are put aside."""
    if aside and not lacks(covered, aside[1]):
        if not lacks(aside[1], covered):
            return aside[0], None
        aside = None
    if compared and lacks(covered, compared):
        aside = aside or (best, compared)
    return None, aside


def has_diverged(evaluations):
    """Return whether a model that had a loss at first ends without one at any worker."""
    return (
        len({evaluation["version"] for evaluation in evaluations}) > 1
        and "loss" in evaluations[0]["metrics"]
        and "loss" in evaluations[-1].get("failed_everywhere", ())
    )


def select_model(job, evaluations):
    """Return the round with the best model, and the end reason and last round of the job.

    The first value of each model counts.

    A failed value is worse than any other. A value is ignored if it lacks data that the compared
    ones have, but at most five times in a row. Any other value from different data starts the
    comparison again, but the best model from before a loss of data comes back with that data.
    A job with a target or patience fails if it never has a value.
    """
    defaults = ("roc_auc", "auc", "f1", "rmse", "loss")
    name, best, reference, stalled, end = job.metric, None, None, 0, None
    seen, compared, ignored = {}, None, 0
    aside = None
    for evaluation in evaluations:
        number, values = (
            evaluation["version"],
            evaluation["metrics"] | dict.fromkeys(evaluation.get("failed", ())),
        )
        name = name or next(
            (
                prefix + one
                for prefix in ("", "test_")
                for one in defaults
                if prefix + one in values
            ),
            None,
        )
        if name not in values or number in seen:
            continue
        if values[name] is not None:
            covered = coverage(job, evaluation, name)
            if compared and lacks(covered, compared) and ignored < 5:
                seen[number], ignored = None, ignored + 1
                continue
            ignored = 0
            if not compared or lacks(covered, compared) or lacks(compared, covered):
                best, aside = _start_again(best, aside, compared, covered)
                reference, compared = None, covered
        sign = (
            1
            if (job.mode or ("min" if name.endswith(("loss", "rmse")) else "max")) == "max"
            else -1
        )
        value, stalled = -math.inf if values[name] is None else sign * values[name], stalled + 1
        seen[number] = value
        if best is None and values[name] is None:
            continue
        if best is None or value > seen[best]:
            best = number
        if reference is None or value - reference > job.min_delta:
            reference, stalled = value, 0
        reached = job.target is not None and value >= sign * job.target
        if (
            end is None
            and "final" not in evaluation
            and (reached or stalled >= (job.patience or math.inf))
        ):
            end = "TargetReached" if reached else "NoImprovement", number
    is_unused = best is None and (job.target is not None or job.patience is not None)
    return best, *(end or ("TaskFailed" if is_unused else "Completed", job.rounds))


def coverage(job, evaluation, name):
    """Return the workers behind a metric, unless rounds sample them, and its share of the evaluated
    samples, if clients are sampled or simulated.
    """
    workers = set()
    for part in evaluation.get("metric_indexes", {}).get(name, evaluation["indexes"]).split(","):
        ends = part.split("-")
        workers.update(range(int(ends[0]), int(ends[-1]) + 1))
    is_sampled = job.per_round < job.clients
    if (job.evaluators and name.startswith("test_")) or not (is_sampled or job.simulated):
        return workers, 1
    samples = evaluation.get("metric_samples", {}).get(name, evaluation["samples"])
    return set() if is_sampled else workers, samples / evaluation["samples"]


def lacks(covered, other):
    (workers, share), (other_workers, other_share) = covered, other
    return bool(other_workers - workers) or share < 0.7 * other_share


# A client


def request_arguments(job, round_number):
    """Return the extra arrays and the config of a round.

    They arrive exactly, and a baseline gets the same config.
    """
    if job.strategy == "Drifting":
        return {"visits": job.visits}, {"shift": job.strategy_scale / round_number}
    if job.strategy == "Scheduled" and round_number != 4:
        return {}, {"shift": job.strategy_scale / (2 if round_number == 3 else round_number)}
    if job.strategy == "Steered" and round_number % 3:
        return {"pull": np.arange(round_number + 1) / 7}, {"shift": 1 / round_number}
    return {}, {}


def weight_in_mean(job, samples, epochs):
    """Divide the weight of partial work by the square root of its fraction, and round it."""
    full_weight = 4096 if job.has_equal_weights else samples
    return round(full_weight / math.sqrt(epochs / job.epochs))


class Client:
    """One data set with its task. Metrics and the training loss map names to a `Measure`."""

    def __init__(self, job, index, create_task):
        self.job, self.index = job, index
        self.context = SimpleNamespace(
            index=index, replicas=job.clients, seed=job.seed, parameters=job.parameters, state={}
        )
        self.context.evaluate_only = is_evaluator = index >= job.clients
        self.context.private, self.adds_noise = job.private, job.private and not is_evaluator
        seed_global_generators("create", job.seed, 0)  # all split their data alike
        self.task = create_task(self.context)
        self.state, self.residual, self.accepted = deepcopy(self.context.state), {}, set()
        if is_evaluator:
            return
        self.samples = len(set(self.task.patients())) if job.by_patient else self.task.samples()
        if job.private:  # only the first two digits are revealed
            self.samples -= self.samples % 10 ** max(len(str(self.samples)) - 2, 0)
        self.eval_samples = self.task.eval_samples()
        self.evaluates = job.reveals_metrics and self.eval_samples > 0

    def evaluate(self, model, round_number):
        """Return the metrics that are defined or have failed.

        Whatever the task changes is discarded.
        """
        self.context.state = deepcopy(self.state)
        seed_global_generators("evaluate", round_number, self.job.seed, self.index)
        if self.adds_noise:
            return self.bounded_means(self.task.evaluate_records(deepcopy(model)))
        result = self.task.evaluate(deepcopy(model))
        pooled = {
            name: pairs for name, pairs in self.task.predictions.items() if np.isfinite(pairs).all()
        }
        plain = {
            name: value
            for name, value in result.metrics.items()
            if name not in self.task.predictions and value is not None
        }
        failed = (self.task.predictions.keys() - pooled.keys()) | {
            name for name, value in plain.items() if not math.isfinite(value)
        }
        measures = {
            name: Measure(result.samples, compute(name, pairs, min_class=5), pairs)
            for name, pairs in pooled.items()
        }
        measures |= {name: Measure(result.samples, value) for name, value in plain.items()}
        return measures | dict.fromkeys(failed, Measure(0, None, failed=True))

    def bounded_means(self, values):
        """Return the declared metrics without their noise: the means of the clipped values, in
        which each patient counts once.
        """
        units = np.array(
            self.task.eval_patients() if self.job.by_patient else range(self.task.eval_samples())
        )
        clipped = {
            name: np.clip(values[name], *limits)
            for name, limits in self.job.metric_ranges.items()
            if name in values
        }
        means = {
            name: np.mean([own[units == unit].mean() for unit in set(units)])
            for name, own in clipped.items()
        }
        return {
            name: Measure(len(set(units)), mean)
            for name, mean in means.items()
            if math.isfinite(mean)
        }

    def train(self, base, round_number, epochs, seed):
        """Return the result of the task. The client's own state changes only in `commit`."""
        job, self.context.state = self.job, deepcopy(self.state)
        seed_global_generators("train", seed, job.seed, self.index)
        # With full batches.
        private = (
            SimpleNamespace(steps=math.ceil(epochs), clip=job.private_clip) if job.private else None
        )
        extra, config = request_arguments(job, round_number)
        work = SimpleNamespace(
            epochs=epochs,
            seed=seed,
            round=round_number,
            private=private,
            extra=extra,
            config=config,
        )
        result = self.task.train(deepcopy(base), work)
        weights = {name: rounded(result.weights[name], base[name]) for name in base}
        # Partial work counts all samples, whatever the task says.
        samples = result.samples
        if epochs < job.epochs:
            samples = max(samples, self.task.samples())
        given = {} if job.private else {"loss": result.loss, **result.metrics}
        loss = {
            name: Measure(samples, value)
            for name, value in given.items()
            if value is not None and math.isfinite(value)
        }
        return Update(
            self.index,
            round_number,
            weights,
            self.samples if job.private else samples,
            loss,
            self.context.state,
        )

    def upload(self, base, trained, round_number, epochs):
        """Train, clip and encode.

        Return the update as the coordinator sees it, or None if it is rejected.
        """
        job = self.job
        update = self.train(
            base, round_number, epochs, derive_seed("train", job.seed, self.index, round_number)
        )
        update.weight = weight_in_mean(job, update.samples, epochs)
        if not all(np.isfinite(tensor).all() for tensor in update.weights.values()):
            return None
        weights = clip(update.weights, base, trained, job.clip_norm)
        quantized = trained if job.compression and not job.secure else ()
        update.weights, update.residual = transmit(weights, base, quantized, self.residual)
        if job.max_norm is not None and norm(update.weights, base, trained) > job.max_norm:
            return None
        return update

    def commit(self, update):
        self.state, self.residual = update.state, update.residual
        self.accepted.add(update.round)


# The server


def is_awaited(job):
    """Return whether a round waits until its timeout for every healthy worker.

    The default timeout is extended for as long as one of them trains.
    """
    return job.grace_seconds is None


def is_out_of_proportion(job, client, everyone):
    """Return whether a worker is refused for claiming more than 1,000 times the samples of all
    others.

    An explicit limit allows that.
    """
    is_weighted = job.algorithm == "fedavg" and not (job.client_private or job.has_equal_weights)
    others = sum(one.samples for one in everyone) - client.samples
    is_unlimited = job.max_client_samples == math.inf
    return is_weighted and is_unlimited and not job.simulated and 0 < 1000 * others < client.samples


def scaled_tensors(job, model, trained, start_file):
    """Return the tensors that secure aggregation rounds, each with the bits that a member keeps.

    They are the compressed ones, and the largest floats, for which the exact bytes do not suffice.
    """
    compressed = {}
    if job.secure and job.compression:
        bits_by_members = {4: 12, 8: 11, 16: 10, 32: 17}
        members = min(size for size in bits_by_members if size >= job.per_round)
        compressed = dict.fromkeys(trained, bits_by_members[members])
    # Ties follow the order of the file, which widening a tensor does not change.
    stored = model if job.strategy else start_file or model
    floats = sorted(
        (name for name in model if model[name].dtype.kind == "f" and name not in compressed),
        key=lambda name: -stored[name].itemsize,
    )
    cost = {
        name: model[name].size * {2: 12, 4: 40, 8: 268}[model[name].itemsize] for name in floats
    }
    floats.sort(key=cost.get)
    return compressed | {
        name: 33
        for name, spent in zip(floats, accumulate(map(cost.get, floats)), strict=True)
        if job.secure and spent > job.exact_bytes
    }


def scaled_mean(kept_bits, base, name, cohorts, counted):
    """Round the weighted deltas to a step that fits the largest one in their cohort, which is a
    list of updates, and add them up.
    """
    total, divisor = 0.0, sum(update.weight for update in counted)
    for cohort in cohorts:
        deltas = {one.client: (wide(one.weights[name]) - base, one.weight) for one in cohort}
        bits = [
            math.frexp(np.abs(delta).max())[1] + math.ceil(math.log2(weight))
            for delta, weight in deltas.values()
            if delta.any()
        ]
        step = 2.0 ** (4 * math.ceil(max(bits, default=0) / 4) - kept_bits)
        terms = [
            np.rint(deltas[one.client][0] / step * deltas[one.client][1]).astype(np.int64)
            for one in counted
            if one.client in deltas
        ]
        total = total + sum(terms) / divisor * step
    return rounded(base + total, base)


def trimmed_mean(job, round_number, tensors):
    """Average random buckets (Karimireddy et al., 2022, arXiv:2006.09365), then trim each value
    (Yin et al., 2018, arXiv:1803.01498).
    """
    order = sorted(
        tensors,
        key=lambda index: hashlib.sha256(
            f"bucket:{job.seed}:{round_number}:{index}".encode()
        ).digest(),
    )
    size = int(job.settings["group"])
    buckets = [
        np.mean([wide(tensors[index]) for index in order[start : start + size]], axis=0)
        for start in range(0, len(order), size)
    ]
    cut = int(job.settings["trim"] * len(buckets))
    return np.sort(buckets, axis=0)[cut : len(buckets) - cut].mean(axis=0)


def aggregate(job, round_number, base, name, updates, weights):
    """Combine one tensor of all updates, which are sorted by client."""
    tensors = [update.weights[name] for update in updates]
    if job.strategy == "Maximum":
        return np.max(tensors, axis=0)
    if job.algorithm == "trimmedmean":
        result = trimmed_mean(
            job, round_number, {update.client: update.weights[name] for update in updates}
        )
    elif job.algorithm == "median":
        result = np.median([wide(tensor) for tensor in tensors], axis=0)
    else:
        result = weighted_mean(tensors, weights)
    return rounded(result, base[name])


def private_mean(job, base, trained, updates, secrets):
    """Return the result of DP-FedAvg (McMahan et al., 2018, arXiv:1710.06963), with the sum and the
    noise on a lattice.
    """
    limit, size = job.private_clip, sum(base[name].size for name in trained)
    unit, spacing = (
        2.0 ** (math.floor(math.log2(limit)) - 31),
        2.0 ** math.floor(math.log2(limit / 1024 / math.sqrt(size))),
    )
    deviation = secrets.noise_multiplier * (limit * (1 + 2**-11) + spacing * math.sqrt(size))
    factors = [limit / max(norm(update.weights, base, trained), limit) for update in updates]
    new = dict(base)
    for name in trained:
        terms = (
            np.trunc((wide(one.weights[name]) - base[name]) * factor / unit)
            for one, factor in zip(updates, factors, strict=True)
        )
        points = np.rint(sum(terms) * unit / spacing) + secrets.draw(
            deviation / spacing, base[name].size
        ).reshape(base[name].shape)
        new[name] = rounded(base[name] + points * spacing / job.per_round, base[name])
    return new


def server_step(job, base, mean, state):
    """Return a tensor and its optimizer state after one step (Hsu et al., arXiv:1909.06335; Reddi
    et al., arXiv:2003.00295).
    """
    s, delta = SimpleNamespace(**job.settings), wide(mean) - base
    m, v = map(wide, state) if state else (0.0, job.settings.get("tau", 0.0) ** 2)
    if job.optimizer == "fedavgm":
        m = step = s.momentum * m + delta
    elif job.optimizer == "nesterov":
        m = s.momentum * m + delta
        step = delta + s.momentum * m
    else:
        m = s.beta1 * m + (1 - s.beta1) * delta
        match job.optimizer:
            case "fedadagrad":
                v = v + delta**2
            case "fedadam":
                v = s.beta2 * v + (1 - s.beta2) * delta**2
            case "fedyogi":
                v = v - (1 - s.beta2) * delta**2 * np.sign(v - delta**2)
        step = m / (np.sqrt(v) + s.tau)
    stored = np.promote_types(base.dtype, np.float32)
    return rounded(base + s.learningRate * step, base), (
        np.asarray(m, stored),
        np.asarray(v, stored),
    )


def nesterov_step(base, mean, momentum):
    """Return a tensor and its momentum after DiLoCo's outer step (Douillard et al., 2023,
    arXiv:2311.08105), in the tensor's dtype.
    """
    gradient = base - mean
    momentum = 0.9 * momentum + gradient
    return base - 0.7 * (gradient + 0.9 * momentum), momentum


def pool_groups(job, groups):
    """Combine the metrics of all groups.

    Secure aggregation withholds a metric that too few clients of a group have.
    """
    return pool([pool(reports, job.min_cohort if job.secure else 1) for reports in groups])


def secure_groups(job, round_number, indexes):
    """Split clients into the groups whose sums are unmasked together, and leave out those below the
    threshold.

    Up to 32 clients.
    """
    if not job.secure:
        return [sorted(indexes)]
    order = sampling_order(job, round_number)
    groups = [
        set(order[start : start + job.per_round]) for start in range(0, job.clients, job.per_round)
    ]
    return [
        sorted(group & set(indexes))
        for group in groups
        if len(group & set(indexes)) > (len(group) + job.colluding) // 2
    ]


def initial_model(job, task, start_file):
    """Return the initial model and the names of its trained tensors.

    Order and roles are the task's, whatever the source of the values.
    """
    model = task.initial_weights(derive_seed("init", job.seed))
    if start_file is not None:
        model = {name: start_file[name] for name in model}
        # Small steps would be lost in half precision.
        model |= {
            name: tensor.astype(np.float32)
            for name, tensor in model.items()
            if tensor.dtype == np.float16
        }
    return model, [
        name for name in model if model[name].dtype.kind == "f" and name not in task.roles()
    ]


def run(job, create_task, timing, start_file, secrets):
    """Return the `Result` of a job.

    ``start_file`` has the tensors of ``task.initialWeights``, and ``secrets`` the `Secrets` of each
    round.
    """
    everyone = [Client(job, i, create_task) for i in range(job.clients)]
    clients = {
        client.index: client for client in everyone if 0 < client.samples <= job.max_client_samples
    }
    clients = {
        index: client
        for index, client in clients.items()
        if not is_out_of_proportion(job, client, everyone)
    }
    model, trained = initial_model(job, clients[min(clients)].task, start_file)
    evaluators = [
        Client(job, job.clients + number, create_task) for number in range(job.evaluators)
    ]
    result, optimizer_state = Result([model], clients=clients), {}

    def evaluate(round_number, indexes, *, is_final=False):
        groups = secure_groups(job, round_number + 1, indexes)
        groups = [
            {
                i: (clients[i].eval_samples, report(i, round_number))
                for i in group
                if clients[i].evaluates
            }
            for group in groups
        ]
        reports = (
            with_coarse_bins(job, groups)
            if job.coarse
            else [[own for _, own in group.values()] for group in groups]
        )
        # A failure is not masked, so it counts even if its group is too small for a sum.
        if is_final:
            outside = set(indexes).difference(*groups)
            reports.append(
                [
                    {name: one for name, one in report(i, round_number).items() if one.failed}
                    for i in outside
                ]
            )
        tests = pool([one.evaluate(model, round_number) for one in evaluators])
        measures = pool_groups(job, reports) | {f"test_{name}": one for name, one in tests.items()}
        if measures:
            result.metrics[round_number] = values_of(pool_groups(job, reports)) | {
                f"test_{k}": v for k, v in values_of(tests).items()
            }
            result.failed[round_number] = {name for name, one in measures.items() if one.failed}
            result.pooled[round_number] = {
                name for name in result.metrics[round_number] if measures[name].pairs is not None
            }

    def report(index, round_number):
        measures = clients[index].evaluate(model, round_number)
        return (
            without_histograms(measures)
            if job.client_private or (index < job.sites and not job.secure)
            else measures
        )

    for number, on_time in sorted(timing.on_time.items()):
        # An empty worker never joins, so the next one is sampled. An empty simulated client, or
        # member of a group, is not replaced.
        order = [
            index
            for index in sampling_order(job, number)
            if index in clients or job.simulated or job.secure
        ]
        sampled = public = {index for index in order[: job.per_round] if index in clients}
        if is_secret := job.client_private and job.simulated:
            sampled = poisson_sample(job, number, secrets[number].sampling_key) & clients.keys()
        epochs = {
            index: timing.epochs.get((index, number), job.epochs) for index in sampled | on_time
        }
        results = {
            index: clients[index].upload(model, trained, number, epochs[index])
            for index in sorted(epochs)
            if index in clients
        }
        valid = {index: update for index, update in results.items() if update is not None}
        updates = [update for index, update in valid.items() if index in on_time]
        counted = [update.client for update in updates]
        if job.evaluate_every and (number - 1) % job.evaluate_every == 0:
            evaluate(
                number - 1,
                []
                if job.private and number == 1
                else public & timing.answered[number]
                if is_secret
                else counted,
            )
        for update in updates:
            clients[update.client].commit(update)
        groups = secure_groups(job, number, counted)
        losses = [[valid[index].loss for index in group] for group in groups]
        result.rounds[number] = SimpleNamespace(
            order=order,
            sampled=sampled,
            rejected=results.keys() - valid.keys(),
            counted=set(counted),
            samples=sum(update.samples for update in updates),
            metrics={} if job.client_private else values_of(pool_groups(job, losses)),
        )

        weights = [update.weight for update in updates]
        # again: quantization and rounding can lengthen a delta
        if job.clip_norm is not None and not job.secure:
            for update in updates:
                update.weights = clip(update.weights, model, trained, job.clip_norm)
        if job.client_private:
            new = private_mean(job, model, trained, updates, secrets[number])
        else:
            new = {name: aggregate(job, number, model, name, updates, weights) for name in model}
        for name, kept_bits in scaled_tensors(job, model, trained, start_file).items():
            new[name] = scaled_mean(
                kept_bits,
                model[name],
                name,
                [[valid[i] for i in cohort] for cohort in timing.cohorts[number]],
                updates,
            )
        for name in trained if job.optimizer else ():
            new[name], optimizer_state[name] = server_step(
                job, model[name], new[name], optimizer_state.get(name)
            )
        for name in trained if job.strategy == "DiLoCo" else ():
            new[name], optimizer_state[name] = nesterov_step(
                model[name], new[name], optimizer_state.get(name, 0.0)
            )
        model, _ = transmit(new, model, trained if job.compression else (), {})
        result.models.append(model)
        # The state of Drifting.
        job.visits = (
            job.visits + np.array([sum(counted), len(counted)]) + result.rounds[number].samples
        )

    # The aborted round has evaluated the final model, and there is no second sum.
    if job.secure and timing.stopping is not None:
        evaluate(len(timing.on_time), timing.stopping)
        return result
    present = [
        index
        for index, client in clients.items()
        if client.evaluates and index not in timing.unknown
    ]
    has_budget = timing.on_time or not job.private  # none is set aside for the initial model
    evaluate(len(timing.on_time), present if has_budget else [], is_final=True)
    return result


def baselines(job, create_task, result):
    """Return the metrics of each model on each client's data, by (model, who trained it, whose
    data).

    None stands for all clients.
    """
    rounds, indexes, scores = len(result.models) - 1, list(result.clients), {}

    def add(kind, trained_on, client, weights, others):
        reports = {}
        for index, other in others.items():
            other.state = client.state
            reports[index] = other.evaluate(weights, rounds)
        for index, measures in reports.items():
            scores[kind, trained_on, index] = {
                name: one.value for name, one in measures.items() if one.value is not None
            }
        if job.simulated and kind != "federated" and reports:
            scores[kind, trained_on, None] = values_of(pool(reports.values()))

    def train(kind, trained_on, client, on):
        weights = result.models[0]
        for number in range(1, rounds + 1):
            update = client.train(
                weights, number, job.epochs, derive_seed("train", job.seed, client.index, number)
            )
            client.commit(update)
            weights = update.weights
        add(
            kind,
            trained_on,
            client,
            weights,
            {i: Client(job, i, create_task) for i in on if result.clients[i].evaluates},
        )

    for index in indexes:
        own = result.clients[index]
        add("federated", None, own, result.models[-1], {index: own} if own.evaluates else {})
        train(
            "alone", index, Client(job, index, create_task), indexes if job.simulated else [index]
        )
    if job.simulated:
        first, *others = (Client(job, index, create_task) for index in indexes)
        first.task.pool([other.task for other in others])
        train("pooled", None, first, indexes)
    return scores
