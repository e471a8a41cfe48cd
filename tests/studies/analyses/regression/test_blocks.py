"""What a site computes in blocks of rows, against the same with whole matrices, and the memory that
it takes.
"""

import re
import subprocess
import sys
import tracemalloc
from collections import Counter

import numpy as np
import polars as pl
import pytest
from scipy.linalg import qr

from fedcore.tasks import DatasetRules, DeclinedError
from fedcore_studies.analyses.regression import design
from fedcore_studies.analyses.regression.formula import FormulaParser
from fedcore_studies.analyses.regression.leverage import MAX_LEVERAGE, ColumnSpace
from tests.studies.analyses.regression.fitting import fit_tables


def judge_whole(columns, people, weights):
    """Return the highest leverage of a person and the weight of the lightest direction, from an
    explicit orthonormal basis.
    """
    scales = np.abs(columns).max(0)
    scaled = np.column_stack(
        [np.ones(len(people)), (columns - columns.mean(0)) / np.where(scales > 0, scales, 1)]
    )
    basis, triangle, _ = qr(scaled, mode="economic", pivoting=True)
    basis = basis[:, np.abs(triangle.diagonal()) > 1e-13 * abs(triangle[0, 0])]
    basis, lengths, _ = np.linalg.svd(
        basis * np.sqrt(weights / weights.max())[:, None], full_matrices=False
    )
    return max(
        np.linalg.norm(basis[people == person], 2) ** 2 for person in np.unique(people)
    ), lengths[-1] ** 2


def draw_columns(random):
    """Return columns with outliers, copies, constants, and combinations that differ in one row by
    as little as 1e-11.
    """
    rows = int(random.choice([5, 40, 150]))
    columns = random.normal(size=(rows, 3)) * 10.0 ** random.integers(-9, 9, 3)
    columns[:, 0] = random.normal(size=rows) + random.choice([0, 1e3])
    columns[-1, 1] *= random.choice([1, 1, 30, 120, 1e4])
    unit = columns[:, 2] / np.abs(columns[:, 2]).max()
    spike = np.arange(rows) == random.integers(rows)
    extras = [
        unit,
        np.full(rows, 0.1),
        np.zeros(rows),
        random.random(rows) < 0.3,
        unit + 10.0 ** -random.integers(3, 12) * spike,
    ]
    extras.append(unit + 10.0 ** -random.integers(3, 11) * random.normal(size=rows))
    chosen = [
        one
        for one, chance in zip(extras, [0.3, 0.3, 0.3, 0.5, 0.15, 0.3], strict=True)
        if random.random() < chance
    ]
    return np.column_stack([columns, *chosen]), np.arange(rows) // random.choice([1, 1, 3])


@pytest.mark.integration
@pytest.mark.parametrize("block_rows", [7, 4096])
def test_a_space_in_blocks_declines_what_an_explicit_basis_declines(block_rows, monkeypatch):
    monkeypatch.setattr("fedcore_studies.analyses.regression.blocks.BLOCK_ROWS", block_rows)
    random, outcomes = np.random.default_rng(block_rows), Counter()
    for _ in range(250):
        columns, people = draw_columns(random)
        weights = np.exp(-random.choice([0, 0.1, 3, 40, 400]) * random.random(len(people)))
        leverage, lightest = judge_whole(columns, people, weights)
        if abs(leverage - MAX_LEVERAGE) < 1e-3 or 0.9e-12 < lightest < 1.1e-12:
            continue
        outcomes[
            expected := "too steep"
            if lightest < 1e-12
            else "dominates"
            if leverage > MAX_LEVERAGE
            else ""
        ] += 1
        space = ColumnSpace(columns, people)
        if expected:
            with pytest.raises(DeclinedError, match=expected):
                space.check("the sums", weights)
        else:
            space.check("the sums", weights)
    assert min(outcomes[kind] for kind in ("", "too steep", "dominates")) > 20


@pytest.mark.long
@pytest.mark.parametrize("has_policy", [False, True])
@pytest.mark.parametrize(
    "job",
    [
        {
            "model": "logistic",
            "formula": "y ~ C(ward) * x",
            "standardErrors": "clustered",
            "heterogeneity": "true",
        },
        {"model": "cox", "formula": "Surv(days, y) ~ C(ward) * x"},
    ],
    ids=["logistic", "cox"],
)
def test_memory_does_not_grow_with_rows_times_parameters(job, has_policy, monkeypatch, tmp_path):
    monkeypatch.setattr("fedcore_studies.analyses.regression.blocks.BLOCK_ROWS", 512)
    random, rows, parameters = np.random.default_rng(0), 12_000, job | {"person": "id"}
    values = {
        "x": random.normal(size=rows),
        "y": random.integers(0, 2, rows),
        "days": random.random(rows),
        "id": np.arange(rows),
    }

    def peak(wards):
        rules = (
            DatasetRules(person="id", secret_file=tmp_path / f"secrets/{wards}")
            if has_policy
            else None
        )
        table = pl.DataFrame(values | {"ward": random.integers(0, wards, rows)})
        tracemalloc.start()
        try:
            fit_tables([table], rules=rules, **parameters)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak(3)  # imports
    assert peak(22) - peak(2) < 0.7 * rows * 40 * 8, (
        "40 more parameters take as much memory as their design"
    )


def test_main_effects_have_the_columns_that_formulaic_gives_them(monkeypatch):
    random, cases = np.random.default_rng(0), []
    for _ in range(60):
        left = random.choice(["y", "Surv(t, y)"])
        terms = [
            *["1"] * random.integers(2),
            *random.choice(
                ["b", "a", "log(c)", "C(d)", "offset(e)", "strata(f)"], random.integers(1, 7)
            ),
        ]
        schema = dict.fromkeys("ytacef", pl.Float64)
        schema |= {name: pl.Enum(list("zyxw")[: random.integers(1, 5)]) for name in "bd"}
        cases.append(
            FormulaParser(f"{left} ~ {' + '.join(terms)}", pl.DataFrame(schema=schema)).formula()
        )

    def expand(formula):
        design._name_columns.cache_clear()
        return design.list_terms(formula), design.list_columns(
            formula, design.choose_levels(formula)
        )

    assert all(design._MAIN_EFFECTS.fullmatch(formula.placeholders) for formula in cases)
    without_formulaic = list(map(expand, cases))
    monkeypatch.setattr(design, "_MAIN_EFFECTS", re.compile("no formula"))
    assert list(map(expand, cases)) == without_formulaic


@pytest.mark.long
def test_a_logistic_regression_loads_neither_pandas_nor_scipy():
    program = """
import sys, numpy as np, polars as pl
sys.path.insert(0, "tests")
from tests.studies.analyses.regression.fitting import fit_tables
random = np.random.default_rng(0)
table = pl.DataFrame({name: random.integers(0, 2, 100) for name in "xyz"})
fit_tables([table], model="logistic", formula="y ~ x + C(z)")
print(sorted({"formulaic", "pandas", "scipy"} & sys.modules.keys()))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"
