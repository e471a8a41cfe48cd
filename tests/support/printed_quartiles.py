"""Compare the quartiles that Table 1 prints with those of the rows: ``python -m bench quartiles``.

Each random table has two groups, and variables that are positive, skewed and mostly tied. A third
of the tables is of each kind:

- ``small``: 1 to 5 sites with 5 to 150 people in each group, and the default thresholds
- ``large``: 1 to 5 sites with 200 people in each group, and the default thresholds
- ``pooled``: 500 people at 3 to 5 sites of any size, with pooled thresholds

The reference is NumPy's default, which is R's type 7. A cell that is marked as lacking a site is
compared with the rows that it covers.
"""

from __future__ import annotations

import re
import tempfile
from collections import defaultdict
from itertools import compress, product
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl

from fedcore.strategy import run_in_process
from fedcore.tasks import Context
from fedcore_studies.analyses.base.result import RESULT_FILE, AnalysisResult
from fedcore_studies.analyses.cohort.drafting import draft_codebook
from fedcore_studies.analyses.statistics.analysis import TableOne
from fedcore_studies.analyses.statistics.printing import WITHHELD

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray

_KINDS = ("small", "large", "pooled")
_ARMS = ("control", "drug")
_PRINTED_SHARES = (0.5, 0.25, 0.75)


def measure_quartiles(tables: int, first_seed: int = 0) -> dict[str, Any]:
    """Return the share that is printed and its largest relative error, by kind and variable."""
    errors = defaultdict(list)
    for seed in range(first_seed, first_seed + tables):
        kind = _KINDS[seed % len(_KINDS)]
        random = np.random.default_rng(seed)
        sites = [_draw_site(random, sizes) for sizes in _draw_sizes(random, kind)]
        result = _run_table_one(sites, "pooled" if kind == "pooled" else "site")
        for variable, error in _compare(result, sites):
            errors[kind, "all"].append(error)
            errors[kind, variable].append(error)

    figures: dict[str, Any] = {"tables": tables}
    for (kind, variable), found in errors.items():
        printed = [error for error in found if error is not None]
        figures.setdefault(kind, {})[variable] = {
            "printed": round(len(printed) / len(found), 3),
            "largest_error": round(max(printed, default=0), 4),
        }
    return figures


def _draw_sizes(random: np.random.Generator, kind: str) -> NDArray[np.int64]:
    """Return the people in each group, as int64 of shape (sites, 2)."""
    if kind == "pooled":
        cells = 2 * int(random.integers(3, 6))
        shares = random.dirichlet(np.ones(cells))
        return 1 + random.multinomial(500 - cells, shares).reshape(-1, 2)
    shape = (int(random.integers(1, 6)), 2)
    if kind == "large":
        return np.full(shape, 200)
    return random.integers(5, random.choice([40, 80, 150]), shape, endpoint=True)


def _draw_site(random: np.random.Generator, sizes: NDArray[np.int64]) -> pl.DataFrame:
    shift = random.normal(0, 0.2, 2).repeat(sizes)
    columns = {
        "arm": np.repeat(_ARMS, sizes),
        "bmi": (17 + random.lognormal(2.2 + shift, 0.5)).round(1),
        "creatinine": random.lognormal(shift, 0.4).round(2),
        "crp": np.ceil(10 * random.lognormal(2 + shift, 1)) / 10,
        "bnp": random.lognormal(6 + shift, 1.5),
        "alt": np.ceil(random.lognormal(3.3 + shift, 0.7)),
        "months": np.ceil(10 * random.exponential(24 * np.exp(shift))) / 10,
        "stay": np.ceil(random.lognormal(1.6 + shift, 0.7)),
    }
    return pl.DataFrame(columns)


def _run_table_one(sites: list[pl.DataFrame], thresholds: str) -> AnalysisResult:
    parameters = {
        "codebook": draft_codebook(sites).model_dump_json(),
        "by": "arm",
        "thresholds": thresholds,
        "rehearse": "true",
    }
    tasks = []
    with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
        for index, table in enumerate(sites):
            file = Path(folder, f"{index}.parquet")
            table.write_parquet(file)
            tasks.append(TableOne.task(Context(index, len(sites), 0, parameters, file)))
    run = run_in_process(TableOne.strategy, tasks, rounds=3, task_parameters=parameters)
    return AnalysisResult.model_validate_json(run.files[RESULT_FILE])


def _compare(
    result: AnalysisResult, sites: list[pl.DataFrame]
) -> Iterator[tuple[str, float | None]]:
    """Yield the variable and the relative error of each quartile, or None if it is withheld."""
    figures: dict[Any, Any] = {tuple(row[:4]): row[4] for row in result.tables["statistics"].rows}
    lines = [row for row in result.tables["table_1"].rows if "median" in str(row[0])]
    columns = {"Overall": sites} | {arm: [site.filter(arm=arm) for site in sites] for arm in _ARMS}
    for variable, line in zip(sites[0].columns[1:], lines, strict=True):
        for (column, parts), cell in zip(columns.items(), line[1:-1], strict=True):
            if cell == WITHHELD:
                yield from [(variable, None)] * len(_PRINTED_SHARES)
                continue
            size = figures[variable, "", column, "count"]
            mean = figures[variable, "", column, "mean"]
            values = _find_covered([part[variable].to_numpy() for part in parts], size, mean)
            texts = re.findall(r"[\w.-]+", str(cell))
            for text, truth in zip(texts, np.quantile(values, _PRINTED_SHARES), strict=True):
                yield variable, None if text == WITHHELD else abs(float(text) / truth - 1)


def _find_covered(parts: list[NDArray[Any]], size: int, mean: float) -> NDArray[Any]:
    """Return the values of those sites that together have this size and this mean."""
    for is_included in product([True, False], repeat=len(parts)):
        values = np.concatenate([np.zeros(0), *compress(parts, is_included)])
        if len(values) == size and np.isclose(values.mean(), mean, rtol=1e-10):
            return values
    raise ValueError("no set of sites has the printed mean")
