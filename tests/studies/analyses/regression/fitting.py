"""Run a regression or curves on tables, with a drafted codebook."""

import re

import numpy as np
import polars as pl

from fedcore_studies.analyses.cohort.drafting import draft_codebook
from fedcore_studies.analyses.curves import SurvivalCurves
from fedcore_studies.analyses.regression.analysis import Regression
from support.analyses import analyze


def draft(tables, formula, person=None):
    """Return a codebook in which the variables in ``C()`` have categories."""
    return draft_codebook(tables, re.findall(r"\bC\((\w+)[,)]", formula), person)


def fit_tables(tables, codebook=None, rules=None, **parameters):
    """Return the result of a regression, or that of curves if there is no ``model``."""
    person = rules.person if rules else parameters.get("person")
    codebook = codebook or draft(tables, parameters["formula"], person)
    analysis = Regression if "model" in parameters else SurvivalCurves
    return analyze(analysis, tables, codebook, rules, **parameters)


def read_estimates(result):
    """Return the coefficients, and the covariance that the organizer keeps."""
    rows = result.private_tables["covariance"].rows
    return result.model["coefficients"], np.array([row[1:] for row in rows], float)


def read_result(result, name):
    """Return a table of a result without its labels."""
    table = pl.read_csv(result.tables[name].to_csv().encode(), infer_schema_length=None)
    return table.drop("label", strict=False)
