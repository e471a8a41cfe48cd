"""Random tables and formulas."""

from dataclasses import dataclass

import numpy as np
import polars as pl

from fedcore_studies.analyses.cohort.drafting import draft_codebook

SAMPLE = range(29)
"""The seeds in figures.json."""
_OUTCOMES = {
    "linear": ["level", "log1p(days)", "I(level + 2 * sick)"],
    "logistic": [
        "sick",
        'status == "died"',
        'status %in% c("died", "moved")',
        "sick == 1 | visits > 3",
    ],
    "poisson": ["visits"],
    "cox": [
        'Surv(exit - entry, status == "died")',
        'Surv(left - admitted, status != "alive")',
        "Surv(days, sick)",
    ],
    "kaplan-meier": ['Surv(exit - entry, status == "died")', "Surv(left - admitted, sick)"],
}
_NUMBERS = [
    ["x", "I(x ^ 2)", "I(x * (x > 0))"],
    ["log(years)", "sqrt(years)"],
    ['I((admitted - "2020-01-01") / 365)'],
]
_FACTORS = [
    ["ward", 'I(ward %in% c("burns", "medical"))', 'I(ward != "surgical")'],
    ["C(dose)", "I(dose == 0.1)", "I(dose > 0.1)", "I(dose %in% c(0.1, 2))"],
    ["C(stage)", 'I(stage == "9")', 'I(!stage %in% c("2", "10"))'],
    ["smokes", "I(!smokes)", "I(smokes == TRUE)"],
    [
        "I(age >= 65)",
        "I(age > 50 & age <= 66)",
        "I(age < 55 | age > 60 & !x > 0)",
        'I(admitted >= "2021-01-01")',
    ],
]
_HIERARCHICAL = ["{0}", "{0} + {1} + {2}", "{0} * {1}", "{0} * {1} + {2}", "({0} + {1} + {2}) ^ 2"]
_IRREGULAR = [
    "{0} + {0}:{1}",
    "{0}:{1}",
    "{0}:{1} + {0}:{2}",
    "{0} * {1} - {0} + {2}",
    "0 + {0} + {1}",
    "0 + {0}:{1} + {2}",
]
_SUBSETS = ["age >= 52", 'admitted < "2021-07-01" & years > 0.8', "x > -0.2 | years > 2"]


@dataclass(frozen=True)
class Case:
    parameters: dict[str, str]
    pooled: pl.DataFrame
    sites: list[pl.DataFrame]
    """The same rows in the same order, with the dtypes of each site."""
    is_hierarchical: bool = True
    """Whether all interactions have their main effects, so that R has the same coefficients."""
    categorical: tuple[str, ...] = ("dose", "stage")

    @property
    def codebook(self):
        return draft_codebook(
            [self.pooled.drop("site")], self.categorical, self.parameters.get("person")
        )

    @property
    def task_parameters(self):
        """Only R's script needs a ``model`` for curves."""
        return {name: value for name, value in self.parameters.items() if value != "kaplan-meier"}


def draw_case(seed):
    random = np.random.RandomState(seed)  # its stream is the same in all versions of NumPy

    def pick(options):
        return options[random.randint(len(options))]

    model = list(_OUTCOMES)[seed % len(_OUTCOMES)]
    parameters = {"model": model}
    outcome, shape = pick(_OUTCOMES[model]), pick(_HIERARCHICAL + _IRREGULAR)
    if model == "kaplan-meier":
        terms = pick(pick(_FACTORS))
        parameters |= (
            {"binWidth": "0.1", "maxTime": "6"}
            if "exit" in outcome
            else {"binWidth": "1", "maxTime": "60"}
        )
    else:
        variables = _NUMBERS + _FACTORS
        terms = shape.format(
            *(pick(variables[index]) for index in random.permutation(len(variables)))
        )
        terms = (
            terms.removeprefix("0 + ") + pick(["", " + strata(sex)"]) if model == "cox" else terms
        )
        terms += pick(["", "", " + offset(log(years))"])
        parameters |= {"standardErrors": pick(["model", "robust", "clustered"]), "person": "id"}
    parameters |= {"formula": f"{outcome} ~ {terms}"} | (
        {"subset": pick(_SUBSETS)} if random.rand() < 0.25 else {}
    )
    pooled = _draw_table(random)
    if model != "kaplan-meier":
        pooled = _draw_additions(np.random.RandomState([seed, 1]), parameters, pooled)
    storage = [
        [pl.col("dose"), pl.col("dose").cast(pl.Float32)],
        [pl.col("exit"), pl.col("exit").cast(pl.Float32)],
        [pl.col("stage").cast(dtype) for dtype in (pl.Int8, pl.Float64, pl.String)],
        [pl.col("smokes"), pl.col("smokes").cast(pl.String).str.to_uppercase()],
        [pl.col("sick"), pl.col("sick") == 1],
        [pl.col("ward") + " ", pl.col("ward").cast(pl.Categorical)],
        [pl.col("x"), pl.col("x").fill_null(np.nan)],
        [pl.col("left"), pl.col("left").cast(pl.Datetime("ms"))],
    ]
    sites = [part.with_columns(map(pick, storage)) for part in pooled.partition_by("site")]
    return Case(parameters, pooled, sites, shape in _HIERARCHICAL)


def _draw_additions(random, parameters, pooled):
    """Add a spline, weights, and the site or a start and times. Return the table for them."""
    if random.rand() < 0.3:
        knots = random.choice(["20, 26, 33", "19, 24, 28.5, 34"])
        parameters["formula"] += f" + rcs(bmi, c({knots}))"

    # A propensity is given as its formula, which R and FedCore each fit for themselves.
    parameters |= random.choice([{}, {}, {"weights": "share"}, {"propensity": "treated ~ bmi"}])
    is_weighted = "weights" in parameters or "propensity" in parameters
    if is_weighted and parameters["standardErrors"] == "model":
        parameters["standardErrors"] = "robust"

    if parameters["model"] == "cox":
        _draw_follow_up(random, parameters)
    elif random.rand() < 0.3:
        parameters["formula"] += " + site"
    bmi = random.uniform(17, 36, len(pooled)).round(1)
    return pooled.with_columns(
        bmi=bmi,
        share=random.uniform(0.3, 4, len(pooled)).round(2),
        treated=(random.logistic(size=len(pooled)) < (bmi - 27) / 8).astype(int),
        delay=(pl.col("days") * random.rand(len(pooled)) ** 3).floor() - 1,
    )


def _draw_follow_up(random, parameters):
    """Starts and risk times are whole days, so they are tied with events."""
    days_per_unit = 10 if "exit" in parameters["formula"] else 1
    if random.rand() < 0.5:
        start = f"Surv(delay / {days_per_unit}, "
        parameters["formula"] = parameters["formula"].replace("Surv(", start)
    if "strata" not in parameters["formula"] and random.rand() < 0.8:
        parameters["times"] = f"{3 / days_per_unit}, {12 / days_per_unit}"


def _draw_table(random):
    sizes = [*random.randint(20, 120, random.randint(1, 4)), random.randint(150, 250)]
    site = np.repeat(range(len(sizes)), sizes)
    size = len(site)
    x, age, years = (
        random.normal(site / 4).round(3),
        random.randint(40, 81, size),
        random.uniform(0.5, 3, size).round(2),
    )
    ward = np.where(
        (site > 0) & (random.rand(size) < 0.3),
        "burns",
        random.choice(["medical", "surgical"], size),
    )
    score = 0.3 * x + 0.02 * (age - 60) + 0.4 * (ward == "medical") - 0.3
    days, entry = (
        random.exponential(12 / np.exp(score)).astype(int).clip(max=60),
        random.randint(400, 800, size),
    )
    admitted = np.datetime64("2020-01-01") + random.randint(0, 730, size).astype("timedelta64[D]")
    columns = {
        "site": site,
        "id": 1000 * site + random.randint(0, 90, size),
        "x": x,
        "age": age,
        "years": years,
        "ward": ward,
    }
    columns |= {
        "days": days,
        "entry": entry / 10,
        "exit": (entry + days) / 10,
        "admitted": admitted,
        "left": admitted + days.astype("timedelta64[D]"),
    }
    choices = {
        "dose": [0.1, 0.3, 2],
        "stage": [2, 9, 10],
        "smokes": [False, True],
        "sex": ["f", "m"],
    }
    columns |= {name: random.choice(values, size) for name, values in choices.items()}
    columns["status"] = random.choice(["alive", "died", "moved"], size, p=[0.35, 0.5, 0.15])
    columns |= {
        "level": random.normal(score).round(3),
        "visits": random.poisson(np.exp(score) * years),
    }
    columns["sick"] = (random.logistic(size=size) < score).astype(int)
    incomplete = ("x", "age", "ward", "dose", "smokes", "status", "left", "level")
    return pl.DataFrame(columns).with_columns(
        pl.when(pl.Series(random.rand(size) > 0.03)).then(name) for name in incomplete
    )
