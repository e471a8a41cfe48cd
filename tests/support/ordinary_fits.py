"""Count the ordinary regressions that sites decline: ``python -m bench leverage``.

Each fit runs in one process, first without a policy and then with a dataset's default rules. Only
those that succeed without a policy count. The generated ones have three sites of 40 to 400 people,
2 to 5 skewed predictors, a binary one, and a factor with a rare level.
"""

from __future__ import annotations

import itertools
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import polars as pl

from fedcore.strategy import StrategyError, run_in_process
from fedcore.tasks import Context, DatasetRules, DeclinedError
from fedcore_studies.analyses.cohort.drafting import draft_codebook
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from fedcore_studies.analyses.regression.analysis import Regression

if TYPE_CHECKING:
    from numpy.typing import NDArray

_MODELS = ("linear", "logistic", "poisson", "cox")
_LEVERAGE_RULES = (DataRule.DOMINANCE, DataRule.STEP)


def measure_leverage(fits: int, first_seed: int = 0) -> dict[str, Any]:
    """Return the reason for each declined fit, and the largest change of a coefficient or standard
    error in the others.
    """
    results: dict[str, float | str] = {}
    seeds = itertools.count(first_seed)
    while len(results) < fits:
        tables, parameters = _generate(seed := next(seeds))
        with suppress(DeclinedError, StrategyError):
            results[f"{seed} {parameters['model']}"] = _compare(tables, parameters)
    return {
        "fits": fits,
        "declined": {name: result for name, result in results.items() if isinstance(result, str)},
        "largest_change": max(result for result in results.values() if isinstance(result, float)),
    }


def _compare(tables: list[pl.DataFrame], parameters: dict[str, str]) -> float | str:
    codebook = draft_codebook(tables, categorical=("cp", "restecg"))
    parameters = parameters | {"codebook": codebook.model_dump_json()}

    def fit(*, has_policy: bool) -> NDArray[np.float64]:
        with tempfile.TemporaryDirectory(prefix="fedcore-bench-") as folder:
            tasks = []
            for index, table in enumerate(tables):
                rules = (
                    DatasetRules(secret_file=Path(folder, "secrets", str(index)))
                    if has_policy
                    else None
                )
                file = Path(folder, f"{index}.parquet")
                table.write_parquet(file)
                context = Context(
                    index,
                    len(tables),
                    0,
                    parameters,
                    file,
                    state_dir=Path(folder),
                    dataset=rules,
                    log=lambda _line: None,
                )
                tasks.append(Regression.task(context))
            run = run_in_process(Regression.strategy, tasks, rounds=50, task_parameters=parameters)
        estimates = pl.read_csv(run.files["coefficients.csv"])
        return np.append(estimates["coefficient"], estimates["std_error"])

    expected = fit(has_policy=False)
    try:
        return float(np.abs(fit(has_policy=True) - expected).max())
    except (DeclinedError, StrategyError) as error:
        if isinstance(error, DataRuleError) and error.rule not in _LEVERAGE_RULES:
            raise  # a table below the thresholds for counts says nothing about leverage
        return str(error)


def _generate(seed: int) -> tuple[list[pl.DataFrame], dict[str, str]]:
    random = np.random.default_rng(seed)
    model = _MODELS[seed % len(_MODELS)]
    sizes = np.exp(random.uniform(np.log(40), np.log(400), 3)).astype(int)
    rows = int(sizes.sum())
    skewed = [
        random.lognormal(0, random.uniform(0.5, 1.25), rows),
        random.lognormal(3, 1, rows),
        random.exponential(5, rows),
        random.gamma(0.5, 2, rows),
        random.negative_binomial(1, 0.3, rows),
        random.exponential(1, rows) * (random.random(rows) < 0.4),
    ]
    columns: dict[str, Any] = {
        f"x{index}": skewed[index]
        for index in random.permutation(len(skewed))[: random.integers(2, 6)]
    }
    terms = [f"log1p({name})" if random.random() < 0.25 else name for name in columns] + [
        "sex",
        "ward",
    ]
    terms += [f"sex:{terms[0]}"] if random.random() < 0.2 else []
    score = sum(
        random.normal(0, 0.3) * (values - values.mean()) / values.std()
        for values in columns.values()
    )
    columns |= {
        "sex": random.integers(0, 2, rows),
        "ward": random.choice(list("abc"), rows, p=[0.6, 0.3, 0.1]),
    }
    score = np.clip(score + 0.4 * columns["sex"] - 0.3 * (columns["ward"] == "b"), -3, 3)
    if model == "linear":
        columns["y"] = score + random.standard_t(5, rows)
    elif model == "logistic":
        columns["y"] = random.logistic(size=rows) < score - 1
    elif model == "poisson":
        columns["years"] = random.lognormal(0, 0.7, rows)
        columns["y"] = random.poisson(np.exp(score) * columns["years"])
        terms.append("offset(log(years))")
    else:
        event = random.exponential(300 / np.exp(score))
        censoring = random.exponential(500, rows)
        columns |= {"days": np.ceil(np.minimum(event, censoring)), "y": event < censoring}
    tables = pl.DataFrame(columns | {"site": np.repeat(range(3), sizes)}).partition_by("site")
    return tables, {
        "model": model,
        "formula": f"{'Surv(days, y)' if model == 'cox' else 'y'} ~ {' + '.join(terms)}",
    }
