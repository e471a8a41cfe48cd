"""What a job's model file has, and which of a script's own files are noticed."""

import pytest
from safetensors import safe_open

from support.caveats import workers_by_kind
from tests.integrations.scripts.test_observations import run_text

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

_SCRIPT = """
import pathlib, torch, fedcore, safetensors.torch

model = torch.nn.Sequential(torch.nn.Linear(9, 9), torch.nn.Linear(9, 9))
{before}
optimizer = torch.optim.SGD(model.parameters(), 0.1)
agree = dict(classes=["cat", "dog"], words=["secret"], size=fedcore.Stored(9))
for epoch in fedcore.epochs(2, model, optimizer, samples=1, agree=agree):
    optimizer.zero_grad()
    model(torch.randn(9)).square().sum().backward()
    optimizer.step()
    {end}
"""


def run(folder, before="", end="pass"):
    folder.mkdir()
    return run_text(folder, _SCRIPT.format(before=before, end=end), rounds=2)


def test_the_model_has_plain_names_and_the_agreed_values(tmp_path):
    run(tmp_path / "project", before="model[0] = torch.compile(model[0], backend='eager')")
    [model] = tmp_path.rglob("model.safetensors")
    with safe_open(model, "numpy") as file:
        names, header = file.keys(), file.metadata()
    assert names == ["0.bias", "0.weight", "1.bias", "1.weight"]
    assert header["fedcore.agreed.classes"] == '["cat", "dog"]'
    assert header["fedcore.agreed.size"] == "9"
    assert "secret" not in str(header)


@pytest.mark.parametrize(
    ("after", "kind"),
    [("", "saved_local"), ("model.load_state_dict(torch.load('best.pt'))", "reloaded_local")],
)
def test_a_local_model_from_within_an_epoch_is_noticed(tmp_path, after, kind):
    end = f"torch.save(model.state_dict(), 'best.pt'); optimizer.step()\n{after}"
    assert kind in workers_by_kind(run(tmp_path / "project", end=end).record.summary)


@pytest.mark.parametrize(
    "save",
    [
        "torch.save(model.state_dict(), path)",
        "safetensors.torch.save_file(model.state_dict(), path)",
        "path.write_bytes(safetensors.torch.save(model.state_dict()))",
    ],
)
def test_a_local_model_outside_the_project_is_noticed(tmp_path, save):
    before = f"path = pathlib.Path({str(tmp_path)!r}, 'best.model')"
    outcome = run(tmp_path / "project", before, save)
    assert "saved_local" in workers_by_kind(outcome.record.summary)
