"""Plain scripts with FSDP2, on gloo. tests/examples has the trainers."""

import numpy as np
import pytest
from safetensors.numpy import save_file

pytest.importorskip("torch")

import torch

from fedcore.integrations.scripts.export.run import export_script
from fedcore.spec import Spec
from tests.reference.jobs import nest
from tests.reference.sharded.compare import (
    CASES,
    SPEC,
    check_against_unsharded,
    check_interruptions,
)
from tests.reference.sharded.ways import script_text

pytestmark = pytest.mark.long


@pytest.mark.parametrize("case", CASES)
def test_a_sharded_site_trains_as_an_unsharded_one(tmp_path, case):
    record = check_against_unsharded(tmp_path, "script", case)
    saved = torch.load(tmp_path / "sharded/model-0.pt")
    np.testing.assert_equal({name: saved[name].numpy() for name in record.model}, record.model)


def test_interruptions_leave_the_bytes_as_they_are(tmp_path):
    check_interruptions(tmp_path, "script")


def test_export_saves_the_whole_global_model(tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    text = script_text("script")
    (project / "train.py").write_text(text)
    definitions = {"__name__": "model"}
    exec(text[: text.index("net = Net()")].replace("sys.argv", "'001'"), definitions)
    weights = {
        name: np.asarray(tensor.numpy() + np.float32(0.25))
        for name, tensor in definitions["Net"]().state_dict().items()
    }
    save_file(weights, tmp_path / "model.safetensors")

    spec = Spec.model_validate(nest(SPEC | {"task.script.processes": 2}))
    export = export_script(spec, project, tmp_path / "model.safetensors", None, tmp_path / "out")
    assert (export.with_global_model, export.remarks) == (["model-0.pt"], [])
    saved = torch.load(tmp_path / "out/model-0.pt")
    np.testing.assert_equal({name: tensor.numpy() for name, tensor in saved.items()}, weights)
