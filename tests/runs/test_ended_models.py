"""Continuing a run keeps the models with which it had ended."""

import shutil

import pytest

from fedcore.reporting.write_report import read_summary
from fedcore.runs.continuation import reopen_run
from fedcore.runs.model_files import keep_ended_models, publish_best_version, publish_newest_version
from support.checkpoints import write_checkpoint
from tests.stored.commands import read_files
from tests.stored.scenarios import list_formats, unpack


@pytest.fixture
def run_dir(tmp_path):
    """A run that has succeeded with round 2, and whose best model is that of round 1."""
    return unpack(list_formats()[-1], "task-finished", tmp_path) / "run"


def test_the_final_and_the_best_model_are_kept_even_if_they_were_never_published(run_dir):
    final = (run_dir / "model.safetensors").read_bytes()
    best = (run_dir / "best.safetensors").read_bytes()
    assert final != best
    (run_dir / "model.safetensors").unlink()

    reopen_run(run_dir)
    shutil.rmtree(run_dir / "versions")

    kept = {"round-1.safetensors": best, "round-2.safetensors": final}
    assert read_files(run_dir / "ended") == kept


def test_another_model_of_the_same_round_replaces_none(run_dir):
    first = (run_dir / "model.safetensors").read_bytes()
    keep_ended_models(run_dir)
    second = first[:-1] + b"\0"
    write_checkpoint(run_dir / "versions", 2, second)

    for _ in range(2):
        keep_ended_models(run_dir)

    kept = read_files(run_dir / "ended")
    assert (kept["round-2.safetensors"], kept["round-2-2.safetensors"]) == (first, second)
    assert len(kept) == 3


def test_a_run_that_was_only_interrupted_keeps_nothing(tmp_path):
    run_dir = unpack(list_formats()[-1], "task-killed", tmp_path) / "run"
    reopen_run(run_dir)
    assert not (run_dir / "ended").exists()


@pytest.mark.parametrize(
    "lost", ["000002.json", "000002.safetensors", "*.safetensors", "000001.safetensors"]
)
def test_a_lost_checkpoint_costs_no_published_model(run_dir, lost):
    final = (run_dir / "model.safetensors").read_bytes()
    best = (run_dir / "best.safetensors").read_bytes()
    for path in list((run_dir / "versions").rglob(lost)):
        path.unlink()

    publish_newest_version(run_dir)  # as a coordinator does that repeats the end
    reopen_run(run_dir)

    kept = {"round-1.safetensors": best, "round-2.safetensors": final}
    assert read_files(run_dir / "ended") == kept


def test_an_earlier_checkpoint_does_not_pass_for_a_final_model_that_is_lost(run_dir):
    for name in ("model.safetensors", "versions/000002.json"):
        (run_dir / name).unlink()
    reopen_run(run_dir)
    assert list(read_files(run_dir / "ended")) == ["round-1.safetensors"]


def test_checkpoints_of_another_run_replace_no_model(run_dir):
    models = [run_dir / "model.safetensors", run_dir / "best.safetensors"]
    before = [model.read_bytes() for model in models]
    shutil.rmtree(run_dir / "versions")
    for version in (1, 2):
        write_checkpoint(run_dir / "versions", version, b"other weights", run_id="another")

    publish_newest_version(run_dir)
    publish_best_version(run_dir, read_summary(run_dir))
    keep_ended_models(run_dir)

    assert [model.read_bytes() for model in models] == before
