"""Random expressions give the same values as in R, with missing values and ties at the limits."""

import json
import subprocess
from random import Random

import polars as pl
import pytest

from fedcore_studies.analyses.expressions.evaluation import evaluate
from fedcore_studies.analyses.expressions.parser import parse_expression
from tests.studies.analyses.regression.against_r.comparison import find_r

pytestmark = [pytest.mark.studies, pytest.mark.examples]

# Few forms have parentheses, so that precedence is compared too.
FORMS = {
    "number": [
        *("{number} + {number}", "{number} - {number} * {number}", "({number}) / 2", "(-x^2)"),
        *("sqrt({number})", "abs({number})", "ifelse({truth}, {number}, {number})"),
        *("pmin(x, {number}, 1)", "pmax(y, {number}, na.rm = TRUE)", "ifelse({truth}, NA, x) * 1"),
        *("coalesce(x, {number})", "({truth}) * 3"),
    ],
    "truth": [
        *("{number} >= y", "x == {number}", "is.na({number})", "({number}) %in% c(-1, 2)"),
        *("{truth} & {truth}", "{truth} | {truth}", "!({truth})", "is.na({text})"),
    ],
    "text": [
        "cut(0 + {number}, c(-1, 0, 2, Inf))",
        "cut(0 + {number}, c(-1, 0.5, 2), right = FALSE, include.lowest = TRUE)",
        'cut(0 + {number}, breaks = c(0, 1, 3), labels = c("low", "high"), include.lowest = TRUE)',
        'ifelse({truth}, "yes", ifelse({truth}, arm, NA))',
    ],
}
LEAVES = {
    "number": ["x", "y"],
    "truth": ["x > 0", 'arm != "a"', '!arm %in% c("a", "c")'],
    "text": ["arm"],
}
SCRIPT = """
coalesce <- function(first, second) ifelse(is.na(first), second, first)
rows <- read.csv("rows.csv", na.strings = "")
values <- lapply(readLines("expressions.txt"), function(text) eval(str2lang(text), rows))
jsonlite::write_json(values, "values.json", na = "null", digits = NA)
"""


class Drawer(dict):
    def __init__(self, random, depth):
        self._random = random
        self._depth = depth

    def __missing__(self, kind):
        if not self._depth:
            return self._random.choice(LEAVES[kind])
        return self._random.choice(FORMS[kind]).format_map(Drawer(self._random, self._depth - 1))


def test_random_expressions_equal_those_of_r(tmp_path):
    random = Random(0)
    numbers = [None, -1.0, 0.0, 0.5, 1.0, 2.0, 3.0]
    rows = [(x, y, random.choice([None, "a", "b", "c"])) for x in numbers for y in numbers]
    schema = {"x": pl.Float64, "y": pl.Float64, "arm": pl.Enum(["a", "b", "c"])}
    table = pl.DataFrame(rows, schema, orient="row")
    texts = [Drawer(random, random.randint(1, 3))[kind] for kind in FORMS for _ in range(300)]
    table.write_csv(tmp_path / "rows.csv")
    (tmp_path / "expressions.txt").write_text("\n".join(texts) + "\n")
    subprocess.run([find_r(), "-"], input=SCRIPT, text=True, cwd=tmp_path, check=True)

    expected = json.loads((tmp_path / "values.json").read_text())
    for text, values in zip(texts, expected, strict=True):
        assert evaluate(parse_expression(text), table).to_list() == pytest.approx(values), text
        assert evaluate(parse_expression(text), table.clear()).is_empty(), text
