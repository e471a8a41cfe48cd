"""Get the same figures from R and from FedCore."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import numpy as np
import polars as pl

from fedcore_studies.analyses.cohort.mapping import map_table
from fedcore_studies.analyses.regression.prediction import predict
from tests.studies.analyses.regression.fitting import fit_tables, read_result
from tests.support.conda import install_from_conda_forge

FIGURES = Path(__file__).with_name("figures.json")
_PACKAGES = ["r-base=4.5", "r-survival", "r-sandwich", "r-metafor", "r-jsonlite"]


def find_r():
    """Return the path of Rscript, or None if there is neither it nor micromamba."""
    folder = install_from_conda_forge("r-4.5", _PACKAGES)
    return str(folder / "bin/Rscript") if folder else shutil.which("Rscript")


def ask_r(program, cases, folder):
    """Return R's figures for cases by name."""
    listed = {}
    for name, case in cases.items():
        case.pooled.with_columns(pl.col(pl.Boolean).cast(pl.String).str.to_uppercase()).write_csv(
            folder / f"{name}.csv"
        )
        formula = case.parameters["formula"].replace("C(", "factor(")
        formula = formula.replace("+ site", "+ factor(site)")
        formula = re.sub(r'(\w+) - ("[\d-]+")', r"as.numeric(\1 - as.Date(\2))", formula)
        listed[name] = case.parameters | {
            "formula": formula,
            "is_hierarchical": case.is_hierarchical,
        }
    (folder / "cases.json").write_text(json.dumps(listed))
    subprocess.run([program, FIGURES.with_name("reference.R")], cwd=folder, check=True)
    return json.loads((folder / "figures.json").read_text())


def fit_case(case):
    """Return the result, with its model."""
    parameters = case.task_parameters
    if formula := parameters.get("propensity"):
        earlier = fit_tables(
            case.sites, case.codebook, model="logistic", formula=formula, person="id"
        )
        parameters["propensity"] = earlier.fit.model_dump_json()
    return fit_tables(case.sites, case.codebook, **parameters)


def compare(case, result, expected):
    """Assert that all of R's figures are matched within 1e-6, and return the largest difference."""
    tables = {name: read_result(result, name) for name in result.tables}
    if "survival" in tables:
        steps = tables["survival"].filter(pl.col("events") > 0)
        found = {
            "at_risk": steps["at_risk"],
            "survival": steps["survival"],
            "log_rank": tables["log_rank_test"]["chi_squared"],
        }
        found["medians"] = (
            tables["groups"].select(pl.col("^median.*$").cast(float)).to_numpy().T.ravel()
        )
    else:
        description, facts = (
            json.loads(result.model["description"].tobytes()),
            dict(tables["fit"].rows()),
        )
        # A row outside the subset may have a category that the model does not know.
        fitted = np.concatenate(
            [
                predict(
                    description,
                    result.model["coefficients"],
                    map_table(table, case.codebook.variables, {}).with_columns(
                        site=pl.lit(f"site-{index}", pl.Enum([f"site-{index}"]))
                    ),
                )
                for index, table in enumerate(case.sites)
            ]
        )
        found = {
            "row": expected["row"],
            "fitted": fitted[expected["row"]],
            "likelihood": facts.get("log-likelihood"),
        }
        found["dispersion"] = facts.get("dispersion")
        if description["baseline"]:
            found["risk"] = found["fitted"][:, 1:]
            found["fitted"] = found["fitted"][:, 0]
        if description["model"] == "cox":  # only differences are defined
            found["fitted"] = np.log(found["fitted"] / found["fitted"][0]) + expected["fitted"][0]
        places = {
            "std_error": ("coefficients", 2),
            "joint": ("joint_tests", 1),
            "zph": ("proportional_hazards", 1),
        }
        places |= {"zph_p": ("proportional_hazards", 3)} | {
            name: ("heterogeneity", name) for name in ("q", "i_squared", "tau_squared")
        }
        found |= {
            name: tables[table][:, column].sort()
            for name, (table, column) in places.items()
            if name in expected
        }
    largest = 0.0
    for name, values in expected.items():
        ours, theirs = np.array(found[name], float), np.array(values, float)
        np.testing.assert_allclose(
            ours, theirs, rtol=0, atol=1e-6, err_msg=f"{name} of {case.parameters}"
        )
        largest = max(largest, np.nan_to_num(np.abs(ours - theirs)).max())
    return largest
