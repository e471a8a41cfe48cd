"""Each folder of ``--data`` gets a worker, and keeps it when its run goes on."""

import os
from pathlib import Path

import pytest
import typer

from fedcore._util.files.data_path import data_of_worker
from fedcore.cli.commands.train import use_data
from fedcore.cli.init import find_templates
from fedcore.jobs.errors import JobError
from fedcore.jobs.local.launch import save_launch
from fedcore.jobs.machines.join import Join
from fedcore.jobs.machines.worker import prepare_worker


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts the same run on some folders, and returns each worker's."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FEDCORE_DATA", "")
    run_dir = tmp_path / "run"
    run_dir.mkdir()

    def run(*folders):
        for folder in folders:
            Path(folder).mkdir(parents=True, exist_ok=True)
        workers = len(use_data(list(map(Path, folders)), run_dir))
        save_launch(run_dir, None)
        data = Path(os.environ["FEDCORE_DATA"])
        return [str(data_of_worker(data, index).relative_to(tmp_path)) for index in range(workers)]

    return run


def test_a_late_folder_gets_a_new_worker(start):
    assert start("north", "south") == ["north", "south"]
    assert start("east", "south", "north") == ["north", "south", "east"]


def test_moved_folders_keep_their_workers(start):
    start("old/south/train", "old/north/train")
    assert start("new/north/train", "new/south/train") == ["new/south/train", "new/north/train"]


def test_no_folder_gets_the_state_of_one_that_is_left_out(start):
    start("east", "north", "south")
    with pytest.raises(typer.BadParameter, match=r"worker-0 .* has the state of .*east"):
        start("north", "south")
    assert start("east", "north") == ["east", "north"]
    with pytest.raises(typer.BadParameter, match=r"worker-2 .* has the state of .*south"):
        start("east", "north", "west")


def test_a_folder_is_not_counted_twice(start):
    with pytest.raises(typer.BadParameter, match="twice"):
        start("north", "./north/../north")


def test_a_machine_does_not_fall_back_on_sample_data_unasked(tmp_path, monkeypatch):
    monkeypatch.delenv("FEDCORE_DATA", raising=False)
    project = find_templates()["pytorch"]
    join = Join("127.0.0.1:8470", 64 * "0", "token", 0)
    with pytest.raises(JobError, match="pass --data PATH, or --no-data"):
        prepare_worker(project, join, tmp_path)
    assert (
        "FEDCORE_DATA" not in prepare_worker(project, join, tmp_path, needs_data=False).environment
    )
