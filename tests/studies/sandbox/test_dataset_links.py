"""Confined code either sees all that a dataset links to, or does not start."""

import pytest

from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import PublicCause
from fedcore.tasks import Context
from fedcore_studies.sandbox.settings import SandboxSettings
from fedcore_studies.sandbox.start import start_task
from support.programs import program

TASK = """
class Task:
    def __init__(self, context):
        assert (context.data_dir / "deep/link/scan.img").exists()

    def samples(self):
        return 40

    def train(self, weights, work):
        raise NotImplementedError
"""


def start(folder, target, allowed=(), shared=()):
    """Start a task on ``data``, which has one link. ``disk/other`` is another dataset."""
    for name in "data/deep", "data/own", "data-2", "disk/archive", "disk/other", "index", "job":
        (folder / name).mkdir(parents=True)
        (folder / name / "scan.img").touch()
    (folder / "alias").symlink_to("disk/archive")
    (folder / "data-alias").symlink_to("data")
    (folder / "index/further").symlink_to("../disk/archive")
    (folder / "data/deep/link").symlink_to(f"../../{target}")
    (folder / "job/task.py").write_text(TASK)
    (folder / "state").mkdir()

    data = folder / "data"
    context = Context(0, 1, 0, job_dir=folder / "job", state_dir=folder / "state", data_dir=data)
    settings = SandboxSettings(read=tuple(folder / name for name in shared))
    link_targets = [folder / name for name in allowed]
    hidden = [data, *link_targets, folder / "disk/other"]
    return start_task("task:Task", settings, hidden, context, link_targets=link_targets)


@pytest.mark.parametrize(
    ("target", "allowed", "shared", "lacking"),
    [
        pytest.param("disk/archive", [], [], "disk/archive", id="folder"),
        pytest.param("data-2/scan.img", [], [], "data-2/scan.img", id="file"),
        pytest.param("alias", ["disk/archive"], [], "alias", id="other name of a target"),
        pytest.param("data-alias/own", [], [], "data-alias/own", id="other name of the data"),
        pytest.param("index", ["index"], [], "disk/archive", id="link in a target"),
        pytest.param("gone", ["gone"], [], "gone", id="disk that is not mounted"),
        pytest.param("disk/other", [], ["disk"], "disk/other", id="other dataset"),
    ],
)
def test_no_code_starts_with_a_link_that_would_dangle(tmp_path, target, allowed, shared, lacking):
    with pytest.raises(WorkerExitError) as raised:
        start(tmp_path, target, allowed, shared)
    status = raised.value.status
    assert status.cause is PublicCause.LINK
    assert str(tmp_path / lacking) in status.specifics


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.parametrize(
    ("target", "allowed", "shared"),
    [
        pytest.param("data/own", [], [], id="inside"),
        pytest.param("alias", ["alias"], [], id="other name of a target"),
        pytest.param("data-alias/own", ["data-alias"], [], id="other name of the data"),
        pytest.param("index/further", ["index", "disk/archive"], [], id="link in a target"),
        pytest.param("disk/archive", [], ["disk"], id="shared"),
    ],
)
def test_the_code_can_follow_a_link_that_is_accepted(tmp_path, target, allowed, shared):
    program("bwrap")
    start(tmp_path, target, allowed, shared)
