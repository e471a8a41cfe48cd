"""What we store does not change while its format's number stays the same."""

import pytest
from pydantic import create_model

from fedcore._util.installation import locate_extension
from fedcore.coordinator.runtime import Runtime
from fedcore.protocol.events import RunStarted
from tests.reference.restart_files.test_restart_files import JOBS
from tests.stored import shapes

ADVICE = "raise its number and add a migration; see docs/development/stored-formats.md"


def assert_recorded(current):
    for record, by_file in current.items():
        recorded = shapes.read_record(record)
        assert recorded is not None, f"run `make stored-shapes` to record {record}"
        for file, shape in by_file.items():
            changed = set(shape) ^ set(recorded.get(file, ()))
            assert not changed, f"{record} has changed in {file}; {ADVICE}"


def test_the_stored_models_are_those_of_their_format():
    assert_recorded(shapes.declared_shapes(with_studies=locate_extension() is not None))


_MARKS = {"script": pytest.mark.fresh_process}


@pytest.mark.integration
@pytest.mark.parametrize("name", [pytest.param(name, marks=_MARKS.get(name, ())) for name in JOBS])
def test_a_job_writes_what_its_format_has(name):
    assert_recorded(shapes.written_shapes(name))


def test_a_new_field_of_a_model_is_noticed(monkeypatch):
    extended = create_model("Extended", __base__=RunStarted, colour=(str | None, None))
    monkeypatch.setattr(shapes, "LogEvent", shapes.LogEvent | extended)
    with pytest.raises(AssertionError, match=r"has changed in events\.jsonl"):
        assert_recorded(shapes.declared_shapes(with_studies=False))


@pytest.mark.integration
def test_a_new_key_in_a_file_is_noticed(monkeypatch):
    identify = Runtime._with_run_identity
    monkeypatch.setattr(Runtime, "_with_run_identity", lambda *given: identify(*given) | {"new": 1})
    with pytest.raises(AssertionError, match="has changed in job task"):
        assert_recorded(shapes.written_shapes("task"))
