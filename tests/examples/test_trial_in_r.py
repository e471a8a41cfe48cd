"""The R version of the study tutorial runs, and its results are plain R values."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.conda import install_from_conda_forge
from support.programs import leave_out

pytestmark = [pytest.mark.studies, pytest.mark.examples, pytest.mark.long]

CHECKS = """
source("study.R")
pooled <- do.call(rbind, lapply(tables[1:3], read.csv))
expected <- glm(final_bleeding >= 50 ~ arm + age + bleeding + pocket_depth + plaque,
                binomial, pooled, epsilon = 1e-14)
is_close <- function(ours, theirs) all.equal(as.vector(ours), as.vector(theirs), tolerance = 1e-6)
has_vectors <- function(frame) is.data.frame(frame) && all(sapply(frame, is.atomic))
refusal <- tryCatch(study$glm(age ~ arm), error = conditionMessage)
warned <- study$glm("age ~ arm", subset = "age > 0")
stopifnot(
  is_close(fit$params, coef(expected)),
  is_close(as.matrix(fit$cov_params()), vcov(expected)),
  is_close(fit$predict(patients)$probability, predict(expected, patients, type = "response")),
  "age" %in% names(fit$params),
  "age" %in% rownames(fit$conf_int()),
  has_vectors(table_1$to_pandas()),
  has_vectors(table_1$to_pandas("statistics")),
  has_vectors(fit$to_pandas()),
  with(fit$to_pandas("fit"), value[[match("rows", quantity)]] == nobs(expected)),
  has_vectors(fit$predict(patients)),
  grepl("pass an R formula or expression as text", refusal),
  any(grepl("always true", warned$warnings)),
  file.exists("paper.html")
)
"""


def test_the_tutorial_in_r_agrees_with_glm(tmp_path):
    r_home = install_from_conda_forge("reticulate-1.46", ["r-base=4.5", "r-reticulate=1.46"])
    if r_home is None:
        leave_out("micromamba is missing")
    folder = shutil.copytree(Path(__file__).parents[2] / "examples/trial", tmp_path / "trial")
    (folder / "checks.R").write_text(CHECKS)
    environment = os.environ | {"RETICULATE_PYTHON": sys.executable}

    subprocess.run([sys.executable, "prepare.py"], cwd=folder, check=True)
    subprocess.run([r_home / "bin/Rscript", "checks.R"], cwd=folder, env=environment, check=True)
