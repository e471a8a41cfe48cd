"""Write made-up tables for four hospitals, with the columns of the UCI heart disease data that the
study uses.
"""

import argparse
from pathlib import Path

import numpy as np

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path)
folder = parser.parse_args().folder
folder.mkdir(parents=True, exist_ok=True)

for seed, (site, rows) in enumerate(
    {"hospital-a": 300, "hospital-b": 260, "hospital-c": 140, "hospital-d": 120}.items()
):
    random = np.random.default_rng(seed)
    ill = random.binomial(1, 0.4 + 0.1 * seed, rows)
    columns = {
        "patient_id": np.arange(rows) + 1,
        "age": random.normal(50 + 2 * seed + 4 * ill, 8).round(),
        "sex": random.binomial(1, 0.55 + 0.25 * ill),
        "cp": 1 + random.binomial(3, 0.55 + 0.25 * ill),
        "trestbps": random.normal(130 + 4 * ill, 17).round(),
        "chol": random.normal(240 + 12 * ill, 45).round(),
        "thalach": random.normal(150 - 16 * ill, 22).round(),
        "exang": random.binomial(1, 0.2 + 0.35 * ill),
        "oldpeak": random.gamma(1 + ill, 0.6).round(1),
        "num": ill,
    }
    np.savetxt(
        folder / f"{site}.csv",
        np.column_stack(list(columns.values())),
        "%g",
        ",",
        header=",".join(columns),
        comments="",
    )
