"""Confined code sees only the cached models that its study names."""

import subprocess
import tempfile
from pathlib import Path

import pytest
from pydantic import ValidationError

from fedcore.spec import StudySpec
from fedcore_studies.sandbox.bubblewrap import Confinement, clean_environment
from fedcore_studies.sandbox.settings import SandboxSettings
from support.programs import program

FILES = {
    "public/bert": "huggingface/hub/models--public--bert/blobs/1",
    "public/bert-large": "huggingface/hub/models--public--bert-large/blobs/1",
    "clinic/notes": "huggingface/hub/models--clinic--notes/blobs/1",
    "a dataset": "huggingface/hub/datasets--public--bert/blobs/1",
    "torch:resnet.pth": "torch/hub/checkpoints/resnet.pth",
    "torch:clinic.pth": "torch/hub/checkpoints/clinic.pth",
    "torch:pytorch_vision_main": "torch/hub/pytorch_vision_main/hubconf.py",
}


@pytest.fixture
def cache(tmp_path, monkeypatch):
    program("bwrap")
    folder = tmp_path / "shared/cache"
    for variable in "HF_HOME", "HF_HUB_CACHE", "TORCH_HOME":
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder))
    for name, file in FILES.items():
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(f"{name}\n")
    return folder


def list_visible(cache, models, read=()):
    with tempfile.TemporaryDirectory() as folder:
        confinement = Confinement(SandboxSettings(read=read), Path(folder), models=models)
        files = [str(cache / file) for file in FILES.values()]
        command = confinement.wrap(["sh", "-c", 'cat "$@"; true', "sh", *files])
        return subprocess.check_output(command, env=clean_environment(), text=True).splitlines()


@pytest.mark.integration
@pytest.mark.linux
@pytest.mark.parametrize("is_on_import_path", [False, True])
def test_code_sees_only_named_models(cache, monkeypatch, is_on_import_path):
    if is_on_import_path:
        monkeypatch.syspath_prepend(cache.parent)
    named = ["public/bert", "torch:resnet.pth", "torch:pytorch_vision_main"]
    assert list_visible(cache, named) == named
    assert list_visible(cache, ["absent", "public", "torch:checkpoints"]) == []

    # The site's own policy may show more.
    assert list_visible(cache, [], read=(cache / FILES["clinic/notes"],)) == ["clinic/notes"]
    assert list_visible(cache, named, read=(cache,)) == list(FILES)


@pytest.mark.parametrize("name", ["", "*", "../x", "/etc", "a/b/c", "torch:..", "torch:a/b", "a\n"])
def test_a_model_name_cannot_be_a_path(name):
    with pytest.raises(ValidationError, match="pattern"):
        StudySpec(pretrained_models=(name,))
