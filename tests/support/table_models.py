"""Three sites that store the same columns in different ways, and each kind of model trained on them
in this process.
"""

import json
from datetime import date, timedelta

import numpy as np
import polars as pl
from safetensors.numpy import save_file

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore.strategy import FedAvg, run_in_process
from fedcore.tasks import Context
from fedcore.tasks.entrypoint import load_entrypoint
from fedcore_studies.analyses.network import TableNetwork

WARDS = ["Genève", "Zug", "a b"]
CODEBOOK = {
    "variables": {
        "age": {"label": "Age", "unit": "years", "range": [0, 120]},
        "smoker": {"categories": ["false", "true"]},
        "dose": {"categories": ["0.1", "1", "1.5"]},
        "ward": {"categories": WARDS},
        "came": {"type": "date"},
        "left": {"type": "date"},
        "years": {},
        "score": {"range": [-7, 9]},
        "grade": {"categories": ["0", "1", "2"]},
    },
    "derived": {"ill": {"value": "score > 1"}, "weeks": {"value": "(left - came) / 7"}},
}
FEATURES = ["age", "weeks", "smoker", "dose", "ward"]
TARGETS = {"regression": "score", "binary": "ill", "multiclass": "grade"}
_TERMS = "log(age) + smoker * dose + ward + weeks"
FORMULAS = {
    "linear": f"score ~ {_TERMS}",
    "logistic": f"ill ~ {_TERMS}",
    "poisson": f"grade ~ {_TERMS} + offset(log(years))",
    "cox": f"Surv(years, ill) ~ {_TERMS}",
}
MODELS = [
    *(f"regression-{model}" for model in FORMULAS),
    *(f"{kind}-{goal}" for kind in ("boosting", "network") for goal in TARGETS),
]


def draw_table(seed, rows=150):
    random = np.random.default_rng(seed)
    age, smoker, dose = (
        random.uniform(30, 90, rows).round(1),
        random.random(rows) < 0.4,
        random.choice([0.1, 1.0, 1.5], rows),
    )
    ward = random.choice(WARDS, rows)
    score = (age - 60) / 20 + smoker + dose - (ward == "Zug") + random.normal(size=rows)
    came = [date(2020, 1, 1) + timedelta(int(days)) for days in random.integers(0, 900, rows)]
    age[:5] = np.nan
    columns = {
        "id": np.arange(rows),
        "age": age,
        "smoker": smoker,
        "dose": dose,
        "ward": ward,
        "came": came,
    }
    columns |= {
        "left": [day + timedelta(int(random.integers(1, 9))) for day in came],
        "years": random.uniform(1, 5, rows).round(2),
    }
    return pl.DataFrame(
        columns
        | {"score": score, "ill": (score > 1).astype(int), "grade": np.digitize(score, [0, 2])}
    ).fill_nan(None)


def write_sites(folder):
    """Return the files of `draw_table` 0, 1 and 2: as from R, as from a German spreadsheet, and as
    Parquet with float32.
    """
    files = [folder / name for name in ("r.csv", "german.csv", "typed.parquet")]
    draw_table(0).with_columns(pl.col("smoker").cast(str).str.to_uppercase()).write_csv(
        files[0], null_value="NA"
    )
    table = draw_table(1)[:, ::-1]
    text = table.write_csv(
        separator=";",
        decimal_comma=True,
        null_value="-9",
        date_format="%d.%m.%Y",
        include_header=False,
    )
    files[1].write_text(text, "cp1252")
    (folder / "german.format.yaml").write_text(
        f'columns: {table.columns}\nseparator: ";"\nmissing: [-9]\ndateFormat: "%d.%m.%Y"\n'
        "encoding: cp1252\n"
    )
    draw_table(2).with_columns(pl.col("dose").cast(pl.Float32), pl.col("ward") + " ").write_parquet(
        files[2]
    )
    return files


def task_parameters(name, **changes):
    kind, variant = name.split("-")
    if kind == "regression":
        parameters = {"model": variant, "formula": FORMULAS[variant]}
    else:
        parameters = {"target": TARGETS[variant], "features": ",".join(FEATURES), "maxDepth": "3"}
    return parameters | {"codebook": json.dumps(CODEBOOK)} | changes


def network(context, **changes):
    arguments = {"target": context.parameters["target"], "features": FEATURES, "hidden": [8, 4]}
    return TableNetwork(context, **arguments | changes)


def create_task(name, file, index=0, replicas=3, **changes):
    kind = name.split("-")[0]
    create = network if kind == "network" else load_entrypoint(BUILT_IN_ANALYSES[kind].task)
    return create(Context(index, replicas, 0, task_parameters(name, **changes), file))


def train(name, files, path=None, **changes):
    """Return the file of a model, beside the tables by default. It is trained when first needed."""
    path = path or files[0].with_name(f"{name}.safetensors")
    if path.exists():
        return path
    kind = name.split("-")[0]
    strategy = FedAvg if kind == "network" else load_entrypoint(BUILT_IN_ANALYSES[kind].strategy)
    options = {"boosting": {"parameters": {"trees": "4"}}, "network": {"rounds": 10}}.get(kind, {})
    tasks = [create_task(name, file, index, **changes) for index, file in enumerate(files)]
    run = run_in_process(
        strategy, tasks, task_parameters=task_parameters(name, **changes), **options
    )
    save_file(run.weights, path)
    return path
