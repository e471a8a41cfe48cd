"""A task that makes sums across sites in the ways that users write them, and its records.

The two worlds differ only in a few people, but in every way in which a table can.
"""

import random
from collections import Counter
from dataclasses import dataclass
from functools import cache

import numpy as np
import polars as pl
from sklearn.impute import SimpleImputer
from sklearn.preprocessing import StandardScaler

import fedcore
from fedcore.protocol.sums import Total
from fedcore.tasks import Context
from fedcore.tasks.context import creating_task
from fedcore.tasks.sums import Sums, describe_sum
from tests.studies.fuzzing.non_interference.tasks import ROWS, CarelessTask, make_table

STAYS = 12
"""The rows of the first person. Everybody else has one."""
DIAGNOSES = ["angina", "asthma", *(f"rare {seed}" for seed in range(9))]
WITHOUT_THRESHOLD = {"counts", "named columns"}
"""The sums whose values may depend on a single person."""
_COLUMNS = ["age", "lab", "flag"]


@cache
def make_summed_table(seed):
    """Return a CSV file. The seed decides one person's lab value, and who has something rare."""
    table = pl.read_csv(make_table(seed).encode())
    row = pl.int_range(ROWS)
    is_first_person = row < STAYS
    return table.with_columns(
        id=pl.when(is_first_person).then(0).otherwise(row),
        age=20 + row,
        lab=pl.when(is_first_person).then(seed + 0.21),
        flag=(row < (seed % 2) * STAYS + seed % 3).cast(int),
        diagnosis=pl.when(row == 0).then(pl.lit(f"rare {seed}")).otherwise(pl.lit("angina")),
        visits=pl.when((row > 0) | (seed % 2 == 0)).then(1),
    ).write_csv()


def _count_by_label(table):
    fedcore.sum_across_sites("counts", Counter(table["diagnosis"]))


def _count_in_a_fixed_order(table):
    counts = Counter(table["diagnosis"])
    visits = np.nansum(table["visits"].to_numpy())  # a float if one is missing
    fedcore.sum_across_sites("counts", ([counts[label] for label in DIAGNOSES], visits))


def _scale(table, people=None):
    rows = table.select(_COLUMNS).to_numpy().astype(float)
    imputer = fedcore.fit_across_sites("imputer", SimpleImputer(), rows, people=people)
    filled = np.where(np.isnan(rows), np.nan_to_num(imputer.statistics_), rows)
    fedcore.fit_across_sites("scaler", StandardScaler(), filled, people=people)


def _scale_by_person(table):
    _scale(table, table["id"])


def _scale_dummies(table):
    dummies = table.select("diagnosis").to_dummies()
    fedcore.fit_across_sites("named", StandardScaler(), dummies, people=table["id"])


_IDIOMS = [_scale_by_person, _scale, _count_in_a_fixed_order, _count_by_label, _scale_dummies]


def _idiom_of(seed):
    return _IDIOMS[seed % len(_IDIOMS)]


class SummingTask(CarelessTask):
    def __init__(self, context):
        super().__init__(context)
        _idiom_of(context.seed)(pl.read_csv(context.data_dir))


def list_totals(seed):
    """Return the totals of an honest job, by name. They are the values of a third site."""
    totals = {}

    def add_up(name, arrays):
        values = [value for array in arrays for value in array.ravel().tolist()]
        totals[name] = Total(layout=describe_sum(name, arrays), values=values, workers=["a"])
        return arrays

    if _idiom_of(seed) is not _count_by_label:
        with creating_task(Context(0, 1, seed, state_dir=None, sums=Sums(add_up))):
            _idiom_of(seed)(pl.read_csv(make_summed_table(0).encode()))
    return totals


@dataclass(frozen=True)
class Loading:
    """How the coordinator treats the sums of one start of the worker."""

    wants_values: bool = False
    holders: tuple = ()
    inflated: str = ""
    """The sum whose total is false."""


def draw_loadings(seed, sites, names):
    """Return the starts before the first move. All later ones are simply handed the totals."""
    generator = random.Random(seed)
    loadings = []
    for _ in range(generator.choice([1, 2, 3])):
        holders = tuple(range(sites - (generator.random() < 0.15)))
        inflated = generator.choice(names) if names and generator.random() < 0.3 else ""
        loadings.append(Loading(wants_values=True, holders=holders, inflated=inflated))
    return loadings
