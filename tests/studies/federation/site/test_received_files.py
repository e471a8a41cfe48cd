"""A site checks the results and the code that it receives, since a hub may not have."""

import pytest

from fedcore._util.files.guarded_path import GuardedPath
from fedcore.shipping.archive import pack_files
from fedcore.shipping.errors import ProjectError
from fedcore_studies.federation.site.job_code import check_reviewable
from fedcore_studies.federation.site.job_folder import store_results

RESULTS = dict.fromkeys(["report.html", "summary.json", "fit.csv", "forest_plot.svg"], b"text")


def test_the_results_of_a_run_are_stored(tmp_path):
    store_results(GuardedPath(tmp_path), pack_files(RESULTS))
    assert {file.name: file.read_bytes() for file in (tmp_path / "results").iterdir()} == RESULTS


@pytest.mark.parametrize(
    "name",
    ["a/fit.csv", ".hidden.csv", "-a.csv", "task.py", "fit.csv.exe", "login.html", "Makefile"],
)
def test_nothing_is_stored_if_a_file_is_no_result(tmp_path, name):
    with pytest.raises(ProjectError, match="is not the name of a result"):
        store_results(GuardedPath(tmp_path), pack_files(RESULTS | {name: b""}))
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("source", "library"),
    [
        ("task.py", "task.so"),
        ("task.py", "Task.PYD"),
        ("task.py", "task/__init__.so"),
        ("a/task.py", "a/task.cpython-311-x86_64-linux-gnu.so"),
        ("a/__init__.py", "a/__init__.abi3.so"),
    ],
)
def test_a_library_may_not_shadow_the_source_that_is_reviewed(source, library):
    assert library in check_reviewable(pack_files({"other.py": b"", library: b""}))
    with pytest.raises(ProjectError, match="in place of its source"):
        check_reviewable(pack_files({source: b"", library: b""}))
