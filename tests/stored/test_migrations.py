"""A migration survives a kill, and refuses what it does not understand without changing a byte."""

import json
import os
import shutil
import sqlite3
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore.client.errors import WorkerExitError
from fedcore.client.formats import STATE_FORMAT
from fedcore.client.formats.migration import migrate_state
from fedcore.protocol.format_number import StoredFormatError
from fedcore.protocol.run_files import RUN_FORMAT
from fedcore.runs.event_reader import read_events
from fedcore.runs.formats.migration import find_format, migrate_run
from fedcore.runs.stored_job import has_intact_job
from tests.stored.commands import fedcore, read_files
from tests.stored.scenarios import SCENARIOS, list_formats, unpack

EARLIER = list_formats()[:-1]


class Killed(BaseException):
    """No handler of the product catches it."""


def migrate(run_dir):
    migrate_run(run_dir)
    migrate_state(run_dir / "state", "unknown")


def read_lasting_files(run_dir):
    return {name: data for name, data in read_files(run_dir).items() if not name.endswith(".lock")}


def edit_checked(path, **changes):
    path.write_bytes(dump_checked(load_checked(path.read_bytes()) | changes))


def flip_a_bit(path):
    content = bytearray(path.read_bytes())
    content[-10] ^= 1
    path.write_bytes(content)


def test_each_format_has_its_examples():
    assert list_formats() == list(range(1, max(RUN_FORMAT, STATE_FORMAT) + 1))


@pytest.mark.parametrize("number", list_formats())
def test_each_example_is_recognized(number, tmp_path):
    for name in ("task-finished", "script-killed", "simulation-killed"):
        assert find_format(unpack(number, name, tmp_path) / "run") == number


@pytest.mark.integration
@pytest.mark.parametrize("name", ["script-finished", "masked-killed"])
@pytest.mark.parametrize("number", EARLIER)
def test_the_next_attempt_completes_a_killed_migration(number, name, tmp_path, monkeypatch):
    original = unpack(number, name, tmp_path) / "run"
    events = list(read_events(original / "events.jsonl"))
    expected = shutil.copytree(original, tmp_path / "expected")
    migrate(expected)
    monkeypatch.setattr(os, "fsync", lambda _descriptor: None)

    for steps in count():
        run_dir = shutil.copytree(original, tmp_path / str(steps))
        remaining = iter(range(steps))

        def replace(source, target, replace=os.replace, remaining=remaining):
            if next(remaining, None) is None:
                raise Killed
            replace(source, target)

        with monkeypatch.context() as patch, suppress(Killed):
            patch.setattr(os, "replace", replace)
            migrate(run_dir)
            break
        assert list(read_events(run_dir / "events.jsonl")) == events
        assert has_intact_job(run_dir)
        migrate(run_dir)
        assert read_lasting_files(run_dir) == read_lasting_files(expected)
    assert steps >= (10 if number == 1 else 2)


@pytest.mark.parametrize(
    ("name", "file"),
    [
        ("task-killed", "versions/000002.json"),
        ("masked-killed", "masked-sum/state.json"),
        ("task-killed", "state/worker-1/.fedcore/state/000002.safetensors"),
    ],
)
def test_a_damaged_file_is_named_and_gets_no_new_checksum(name, file, tmp_path):
    run_dir = unpack(1, name, tmp_path) / "run"
    flip_a_bit(run_dir / file)
    affected = run_dir / "state" if file.startswith("state") else run_dir
    before = read_lasting_files(affected)

    with pytest.raises((StoredFormatError, WorkerExitError)) as refusal:
        migrate(run_dir)

    assert f"{run_dir / file} is damaged" in str(refusal.value)
    assert read_lasting_files(affected) == before


@pytest.mark.parametrize("file", ["command.json", "state/worker-0/.fedcore/contract.json"])
def test_a_file_without_a_checksum_that_is_cut_short_is_named(file, tmp_path):
    run_dir = unpack(1, "task-killed", tmp_path) / "run"
    (run_dir / file).write_bytes((run_dir / file).read_bytes()[:50])
    with pytest.raises((StoredFormatError, WorkerExitError), match=f"{file} is damaged"):
        migrate(run_dir)


def test_a_job_of_format_2_without_its_checksum_does_not_pass_for_format_1(tmp_path):
    run_dir = unpack(2, "task-killed", tmp_path) / "run"
    (run_dir / "job.yaml").write_text((run_dir / "job.yaml").read_text().partition("\n")[2])
    migrate(run_dir)
    assert not has_intact_job(run_dir)


def test_a_checkpoint_from_before_the_migration_is_refused(tmp_path):
    run_dir = unpack(1, "task-killed", tmp_path) / "run"
    backup = (run_dir / "versions/000002.json").read_bytes()
    migrate(run_dir)
    (run_dir / "versions/000002.json").write_bytes(backup)
    with pytest.raises(StoredFormatError, match=r"000002\.json has format 1"):
        migrate(run_dir)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("number", "file", "changes"),
    [
        pytest.param(RUN_FORMAT, "format.json", {"format": RUN_FORMAT + 1}, id="newer"),
        pytest.param(1, "versions/000002.json", {"schema": 2}, id="older"),
    ],
)
def test_no_command_touches_a_run_of_an_unknown_format(number, file, changes, tmp_path):
    folder = unpack(number, "task-finished", tmp_path)
    SCENARIOS["task-finished"].write_project(folder / "project")
    edit_checked(folder / "run" / file, fedcore="9.9.9", **changes)
    before = read_files(folder / "run")

    for words in [
        "why run",
        "report run",
        "export run",
        "evaluate run --data=project",
        "resume run --rounds=4",
        "run project --run-dir=run",
        "coordinator --job=project/job.yaml --run-dir=run --host=127.0.0.1 --port=0",
    ]:
        said = fedcore(folder, *words.split(), exit_code=2)
        assert "written by FedCore 9.9.9" in said, words
        assert "run/model.safetensors" in said, words
        assert read_files(folder / "run") == before, words


@pytest.mark.integration
def test_a_run_of_an_unknown_format_does_not_hide_the_others(tmp_path):
    for name in ("task-finished", "task-killed"):
        shutil.copytree(unpack(RUN_FORMAT, name, tmp_path) / "run", tmp_path / "runs" / name)
    edit_checked(tmp_path / "runs/task-killed/format.json", format=RUN_FORMAT + 1)
    listed = fedcore(tmp_path, "list")
    assert "Succeeded" in listed
    assert f"in format {RUN_FORMAT + 1}" in listed


def test_a_state_directory_of_an_unknown_format_is_refused(tmp_path):
    state = unpack(STATE_FORMAT, "task-killed", tmp_path) / "run/state"
    edit_checked(state / "format.json", format=STATE_FORMAT + 1)
    before = read_files(state)
    with pytest.raises(WorkerExitError, match=f"in format {STATE_FORMAT + 1}"):
        migrate_state(state, "unknown")
    assert read_files(state) == before


def test_a_damaged_format_file_is_named(tmp_path):
    run_dir = unpack(RUN_FORMAT, "task-killed", tmp_path) / "run"
    flip_a_bit(run_dir / "format.json")
    with pytest.raises(StoredFormatError, match=r"format\.json is damaged"):
        migrate_run(run_dir)


@pytest.mark.studies
def test_a_site_is_migrated_whole_or_not_at_all(tmp_path):
    from fedcore_studies.federation.site.store.site_store import SiteStore

    store = SiteStore(unpack(1, "hub", tmp_path) / "hospital/site")
    before = store.database.path.read_bytes()
    records = (store.read_site(), store.read_decisions())
    assert "fedcore.analyses" not in repr(records)

    with pytest.raises(Killed), store.database.transaction(writes=True):
        raise Killed
    assert store.database.path.read_bytes() == before

    with store.database.transaction(writes=True):
        pass
    with closing(sqlite3.connect(store.database.path)) as connection:
        assert connection.execute("PRAGMA user_version").fetchone() != (1,)
    assert (store.read_site(), store.read_decisions()) == records


def test_every_kind_of_warning_survives(tmp_path):
    """Commit f4dc11db has written these events, and this summary of them."""
    from fedcore.reporting.write_report import read_summary
    from fedcore.runs.formats.migration import read_run_file

    run_dir = shutil.copytree(Path(__file__).with_name("warnings-1"), tmp_path / "run")
    lines = (run_dir / "events.jsonl").read_bytes().count(b"\n")
    assert len(list(read_events(run_dir / "events.jsonl"))) == lines

    summary = read_summary(run_dir).to_json()
    assert len(summary["caveats"]) == 15 + 3
    assert {"kind": "state_lost", "worker": "worker-0", "values": ["1"]} in summary["caveats"]
    assert summary["idle"]["cause_percent"] == 70
    stored = json.loads(read_run_file(run_dir, "summary.json"))
    assert sorted(stored["caveats"], key=str) == sorted(summary["caveats"], key=str)
    assert stored["idle"] == summary["idle"]
