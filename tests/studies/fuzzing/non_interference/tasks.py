"""Records, and user code that is careless rather than malicious: its counts, metrics and errors
depend on the model and the records.
"""

from enum import IntEnum
from functools import cache

import numpy as np

from fedcore import metrics
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks import Evaluated, Trained, client_method
from fedcore.tasks.errors import DeclinedError
from fedcore_studies.analyses.cohort.loading import load_cohort
from tests.fuzzing.task import site

ROWS = 60
CODEBOOK = Codebook(
    variables={
        "level": {},
        "sick": {"categories": ["0", "1"]},
        "ward": {"categories": ["medical", "surgical"]},
        "age": {},
    },
    derived={"days": {"value": "10 * abs(level) + 1"}, "very_old": {"value": "age > 90"}},
    include=["age >= 18"],
)


class Probe(IntEnum):
    """What a model provokes if the person whom it targets is sick."""

    NOTHING = 0
    FEWER_SAMPLES = 1
    TOO_FEW_SAMPLES = 2
    LARGE_UPDATE = 3
    EMPTY_UPDATE = 4
    INFINITE_UPDATE = 5
    FAILED_METRIC = 6
    MISSING_METRIC = 7
    REFUSAL = 8
    ERROR = 9


@cache
def make_table(seed):
    """Return a CSV file with `ROWS` people."""
    draw = np.random.default_rng(seed)
    columns = (
        range(ROWS),
        draw.normal(size=ROWS).round(3),
        draw.integers(2, size=ROWS),
        draw.choice(["medical", "surgical"], ROWS),
    )
    return "id,level,sick,ward\n" + "".join(
        ",".join(map(str, row)) + "\n" for row in zip(*columns, strict=True)
    )


@cache
def make_study_table(seed):
    """Return a CSV file for `CODEBOOK`, in which `ROWS` people are eligible and complete.

    The seed also decides the rest of the account, and which warnings apply.
    """
    head, *records = make_table(seed).splitlines()
    ages = np.random.default_rng(seed).integers(20, 80, ROWS)
    ages[: 8 * (seed % 2)] = 95
    lines = [f"{head},age"]
    lines += [f"{record},{age}" for record, age in zip(records, ages, strict=True)]

    blank = [",,,"] * (seed % 3)
    incomplete = ["0.5,,medical,50"] * (seed % 4)
    ineligible = ["0.5,1,medical,17"] * (seed % 5)
    for person, record in enumerate([*blank, *incomplete, *ineligible], ROWS):
        lines.append(f"{person},{record}")
    return "\n".join(lines) + "\n"


def make_model(probe=Probe.NOTHING, person=0):
    return {"probe": np.array([probe, person], np.float32), "weight": np.ones(ROWS, np.float32)}


class Records:
    """The arithmetic of both the task and the script."""

    def __init__(self, path):
        self.levels, self.sick = np.loadtxt(
            path, delimiter=",", skiprows=1, usecols=(1, 2), unpack=True
        )

    def react(self, model):
        """Return the probe that has hit and the number of samples, or raise."""
        probe, person = map(int, model["probe"])
        hit = Probe(probe) if self.sick[person] else Probe.NOTHING
        if hit in {Probe.REFUSAL, Probe.ERROR}:
            raise (DeclinedError if hit is Probe.REFUSAL else ValueError)(
                f"cannot use {self.levels[person]}"
            )
        return hit, {
            Probe.FEWER_SAMPLES: int(self.sick.sum()),
            Probe.TOO_FEW_SAMPLES: 1 + int(self.sick[:8].sum()),
        }.get(hit, ROWS)

    def _measure(self, hit):
        error = (
            {}
            if hit is Probe.MISSING_METRIC
            else {"error": np.nan if hit is Probe.FAILED_METRIC else self.levels.std()}
        )
        return {"unlisted": self.levels[0], f"level {self.levels[1]}": np.nan, **error}

    def train(self, model, epochs):
        hit, samples = self.react(model)
        rate = {
            Probe.LARGE_UPDATE: 1.0,
            Probe.EMPTY_UPDATE: 0.0,
            Probe.INFINITE_UPDATE: np.nan,
        }.get(hit, 0.01)
        weight = (model["weight"] + rate * epochs * self.levels).astype(np.float32)
        return Trained(
            {"probe": model["probe"].copy(), "weight": weight},
            samples,
            self.levels.var(),
            self._measure(hit),
        )

    def evaluate(self, model):
        hit, samples = self.react(model)
        labels, scores = self.sick[:samples].astype(int), self.levels[:samples]
        pooled = {
            "loss": metrics.mean(scores**2),
            "roc_auc": metrics.roc_auc(labels, scores, from_logits=True),
        }
        return Evaluated(samples, self._measure(hit) | pooled)


class CarelessTask:
    """Has a client state, and resumes from its own checkpoint after a restart."""

    def __init__(self, context):
        self._records, self._state, self._checkpoint = (
            Records(context.data_dir),
            context.state,
            context.state_dir / "checkpoint",
        )
        self.evaluate, self.finish = self._records.evaluate, self._records.react

    def samples(self):
        return ROWS

    eval_samples = samples

    def initial_weights(self, _seed):
        return make_model() | (
            {"weight": np.fromfile(self._checkpoint, np.float32)}
            if self._checkpoint.exists()
            else {}
        )

    partial_work = True

    def roles(self):
        return {}

    def train(self, weights, work):
        site.get().heartbeat.beat()
        work.report(0.5)
        epochs = work.epochs / 2 if work.should_stop() else work.epochs
        trained = self._records.train(weights, epochs)
        trained.weights["weight"].tofile(self._checkpoint)
        self._state["personal"] = self._records.levels
        return trained

    @client_method
    def count(self, weights, _work):
        return Trained(
            {"sick": self._records.sick.sum(keepdims=True)}, self._records.react(weights)[1]
        )


class PrivateTask:
    """Trains on a cohort with noise, but logs its account, and reports exact figures."""

    def __init__(self, context):
        cohort = load_cohort(context, CODEBOOK, context.dataset.person)
        context.log(f"warning: {cohort.account}")
        self._levels = cohort.table.drop_nulls()["level"].to_numpy()

    def samples(self):
        return len(self._levels)

    def private_batch_size(self):
        return ROWS

    def initial_weights(self, _seed):
        return make_model()

    def train(self, weights, work):
        steps = work.private
        for batch in steps:
            levels = self._levels[batch]
            clipped = levels * steps.clip_factors(abs(levels))
            weights["weight"] += 0.01 * steps.noisy_mean(clipped.sum(keepdims=True))
        high = int(np.sum(self._levels > 0))
        return Trained(weights, high, self._levels.var(), {"error": self._levels[0]})


SCRIPT = """
import sys
import fedcore
from tests.studies.fuzzing.non_interference.tasks import Records, make_model

records, model = Records(sys.argv[1]), make_model()
for epoch in fedcore.epochs(1, model, evaluate=lambda: records.evaluate(model)):
    trained = records.train(model, 1)
    model["weight"][:] = trained.weights["weight"]
    fedcore.log(samples=trained.samples, loss=trained.loss, **trained.metrics)
"""
