"""An analysis cannot change without a new protocol number."""

import shutil

import pytest

from fedcore.spec.analyses import BUILT_IN_ANALYSES
from fedcore_studies.analyses.base.analysis import Analysis, SiteSum
from fedcore_studies.analyses.errors import DataRule, DataRuleError
from tests.studies.analyses.golden.files import FOLDER, ProtocolChangedError, check, record

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("analysis", sorted(BUILT_IN_ANALYSES))
def test_matches_its_golden_file(analysis):
    check(analysis)


def scale_replies(monkeypatch, factor):
    release = SiteSum.release

    def scaled(*arguments):
        return {
            name: (array * factor).astype(array.dtype)
            for name, array in release(*arguments).items()
        }

    monkeypatch.setattr(SiteSum, "release", scaled)


def change_replies(monkeypatch):
    scale_replies(monkeypatch, 2)


def change_refusals(monkeypatch):
    create = DataRuleError.__init__
    monkeypatch.setattr(
        DataRuleError, "__init__", lambda error, *_: create(error, "", DataRule.EMPTY)
    )


def change_results(monkeypatch):
    publish = Analysis.publish

    def without_last_rows(analysis, result, files):
        for table in result.tables.values():
            del table.rows[-1:]
        return publish(analysis, result, files)

    monkeypatch.setattr(Analysis, "publish", without_last_rows)


@pytest.mark.parametrize(
    ("change", "place"),
    [(change_replies, "round 1 reply"), (change_refusals, "refusal"), (change_results, "table")],
)
def test_a_change_fails_and_cannot_be_recorded_until_the_number_is_raised(
    tmp_path, monkeypatch, change, place
):
    shutil.copy(FOLDER / "curves.jsonl", tmp_path)
    change(monkeypatch)
    for action in record, check:
        with pytest.raises(ProtocolChangedError, match=f"/ {place}"):
            action("curves", tmp_path)

    curves = BUILT_IN_ANALYSES["curves"]
    monkeypatch.setitem(BUILT_IN_ANALYSES, "curves", curves._replace(protocol=curves.protocol + 1))
    record("curves", tmp_path)
    check("curves", tmp_path)


def test_rounding_errors_are_no_change(monkeypatch):
    scale_replies(monkeypatch, 1 + 1e-8)
    check("validation")
