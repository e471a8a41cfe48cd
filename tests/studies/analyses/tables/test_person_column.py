"""The column that identifies a person is read as written, by everything that counts, clusters or
holds out people.
"""

import numpy as np
import polars as pl
import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks import Context, DatasetRules, InvalidParameterError
from fedcore.tasks.errors import TableError
from fedcore_studies.analyses import read_table
from fedcore_studies.analyses.cohort.loading import read_cohort
from fedcore_studies.analyses.holdout import hold_out
from fedcore_studies.analyses.regression.analysis import Regression
from fedcore_studies.analyses.statistics.analysis import TableOne
from fedcore_studies.federation.site.rows_per_person import has_one_row_per_person
from tests.support.analyses import analyze

PEOPLE = [f"3.{number}" for number in range(1, 101)]
"""As numbers, these would be 90 people."""
CODEBOOK = {"variables": {"height": {}, "ill": {}}, "rowsPerPerson": "many"}
CLUSTERED = {"model": "linear", "formula": "height ~ ill", "standardErrors": "clustered"}


def write_stays(file, people):
    """Write and return a table with a row for each entry of ``people``."""
    random = np.random.default_rng(0)
    table = pl.DataFrame(
        {
            "pid": people,
            "height": random.normal(170, 10, len(people)),
            "ill": random.integers(0, 2, len(people)),
        }
    )
    table.write_csv(file)
    return table


def site_context(file, parameters):
    rules = DatasetRules(
        person="pid", disclosure="detailed", secret_file=file.parent / "secrets/stays"
    )
    return Context(0, 1, 0, parameters, data_dir=file, dataset=rules)


@pytest.mark.parametrize(
    "people",
    [
        ["3.1", "3.10", "3.100"],
        ["007", "7"],
        ["1.5", "1.6", "1.7b"],
        ["1e3", "1000"],
        ["true", "TRUE"],
        ["01.02.03", "1.2.03"],
    ],
    ids=" ".join,
)
def test_identifiers_are_not_converted(tmp_path, people):
    write_stays(tmp_path / "stays.csv", people)
    assert read_table(tmp_path / "stays.csv", person="pid")["pid"].to_list() == people


def test_spaces_are_ignored_and_codes_for_missing_values_apply(tmp_path):
    file = tmp_path / "stays.csv"
    file.write_text('pid,age\n7,1\n" 7 ",2\n,3\nNA,4\n-9,5\n-09,6\n')
    assert read_table(file, person="pid", missing=[-9])["pid"].to_list() == [
        "7",
        "7",
        None,
        None,
        None,
        "-09",
    ]
    assert read_table(file, person="pid", default_missing=False)["pid"].to_list() == [
        "7",
        "7",
        None,
        "NA",
        "-9",
        "-09",
    ]


def test_commas_in_identifiers_are_not_taken_for_decimal_commas(tmp_path):
    (tmp_path / "stays.csv").write_text('pid,weight\n"3,1",3.251\n"3,10",2.875\n')
    assert read_table(tmp_path / "stays.csv", person="pid").rows() == [
        ("3,1", 3.251),
        ("3,10", 2.875),
    ]


def test_a_stored_number_is_the_same_person_as_its_digits(tmp_path):
    large = 2**53 + 1  # as a float, it would equal its predecessor
    pl.DataFrame({"pid": [7, large, large - 1]}).write_parquet(tmp_path / "a.parquet")
    assert read_table(tmp_path, person="pid")["pid"].dtype == pl.Int64
    pl.DataFrame({"pid": [7.0, np.nan]}).write_parquet(tmp_path / "b.parquet")
    (tmp_path / "c.csv").write_text(f"pid\n7\n007\n{large}\n")
    people = read_table(tmp_path, person="pid")["pid"].to_list()
    assert [people.index(person) for person in people] == [0, 1, 2, 0, 4, 0, 6, 1]


@pytest.mark.parametrize("settings", [{"numbers": ["pid"]}, {"dates": {"pid": "%Y%m%d"}}])
def test_a_format_that_converts_identifiers_is_refused(tmp_path, settings):
    write_stays(tmp_path / "stays.csv", ["20200101", "20200102"])
    with pytest.raises(TableError, match='"pid" identifies a person'):
        read_table(tmp_path / "stays.csv", person="pid", **settings)


def test_everything_that_counts_people_tells_them_apart(tmp_path):
    file = tmp_path / "stays.csv"
    write_stays(file, PEOPLE)
    printed = CliRunner().invoke(app, ["stats", str(file), "--person", "pid"]).stdout
    assert "Rows, n" not in printed
    assert printed.splitlines()[1].split() == ["People,", "n", "100"]
    assert analyze(TableOne, [file], CODEBOOK, DatasetRules(person="pid")).account.people == 100
    assert has_one_row_per_person(site_context(file, {}))


@pytest.mark.parametrize("has_policy", [True, False])
def test_clustered_standard_errors_equal_those_of_a_plain_loop(tmp_path, has_policy):
    file = tmp_path / "stays.csv"
    table = write_stays(file, PEOPLE * 2)
    rules = site_context(file, {}).dataset if has_policy else None
    result = analyze(Regression, [file], CODEBOOK, rules, person="pid", **CLUSTERED)

    design = np.column_stack([np.ones(len(table)), table["ill"]])
    height = table["height"].to_numpy()
    bread = np.linalg.inv(design.T @ design)
    residuals = height - design @ bread @ design.T @ height
    meat = np.zeros((2, 2))
    for person in PEOPLE:
        rows = (table["pid"] == person).to_numpy()
        score = design[rows].T @ residuals[rows]
        meat += np.outer(score, score)
    meat *= len(PEOPLE) / (len(PEOPLE) - 1)  # as in R's sandwich::vcovCL
    errors = result.tables["coefficients"].column("std_error")
    np.testing.assert_allclose(errors, np.sqrt(np.diag(bread @ meat @ bread)), rtol=1e-6)


def test_people_are_held_out_by_their_identifier_as_written(tmp_path):
    file = tmp_path / "stays.csv"
    held_out = []
    for added in [], ["1.7b"]:  # with it, the column no longer looks like numbers
        write_stays(file, [f"{number}.50" for number in range(40)] + added)
        cohort = read_cohort(file, Codebook.model_validate(CODEBOOK), {}, "pid")
        held_out.append(hold_out(cohort, Context(0, 1, 0, {}), 0.25)[:40].tolist())
    assert any(held_out[0])
    assert held_out[0] == held_out[1]


@pytest.mark.parametrize(
    "use", [{"formula": "height ~ pid"}, {"formula": "pid ~ ill"}, {"subset": "pid < 50"}]
)
def test_a_regression_does_not_compute_with_identifiers(tmp_path, use):
    write_stays(tmp_path / "stays.csv", range(100))
    with pytest.raises(InvalidParameterError, match="pid"):
        analyze(Regression, [tmp_path / "stays.csv"], CODEBOOK, person="pid", **CLUSTERED | use)
