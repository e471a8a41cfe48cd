"""``fedcore export`` lets a script save the global model, or says why it does not.

tests/examples/test_library_export.py loads the result with real libraries.
"""

import json
import os
import shutil
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import typer
from safetensors.numpy import save_file

from fedcore._util.process.landlock import landlock_version
from fedcore.cli.export import ScriptOptions, export
from fedcore.integrations.scripts.script_side import main
from fedcore.jobs.local.launch import save_launch
from support import warm
from support.coordinator import FEDCORE
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.fresh_process, pytest.mark.long]

GLOBAL = {"weight": np.float32([[0.1, 0.2, 0.3]]), "bias": np.float32([0.7])}
SCRIPT = """
import copy, sys, torch, fedcore
from pathlib import Path
model, others, share = torch.nn.Linear(3, 1), [], None
{before}
{loop}
{after}
"""
EPOCHS = """
for epoch in fedcore.epochs(2, model, *others, samples=1, share=share):
    model.weight.data += 1
    torch.save(model.state_dict(), "in-the-loop.pt")
"""
SYNC = """
for epoch in range(fedcore.sync(model, samples=1).epochs, 2):
    model.weight.data += 1
    fedcore.sync(model)
"""
SAME_WEIGHT = "model.weight.data = torch.tensor([[0.1, 0.2, 0.3]])"
SAVE = "torch.save(model.state_dict(), 'model.pt')"


def write_job(folder, args=(), **workers):
    task = {"script": {"path": "train.py", "args": list(args)}}
    spec = {"rounds": 2, "task": task, "workers": {"replicas": 2, **workers}}
    header = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob"}
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "job.yaml").write_text(json.dumps(header | {"metadata": {"name": "a"}, "spec": spec}))


@pytest.fixture
def run_export(tmp_path, monkeypatch, capsys):
    """Export `GLOBAL` with a script that runs as a thread. By default, it is a file on its own."""
    monkeypatch.setattr(main, "confine", lambda _folders: None)  # it would last
    monkeypatch.setenv("FEDCORE_DATA", "")
    project = tmp_path / "project"

    def run(before="", loop=EPOCHS, after=SAVE, args=(), source=tmp_path, **options):
        write_job(project, args)
        save_file(GLOBAL, source / "model.safetensors")
        with script_threads(SCRIPT.format(before=before, loop=loop, after=after), project):
            files = set(project.iterdir())
            script_options = ScriptOptions(**{"project": project} | options)
            model = str(source / "model.safetensors")
            code = export(model, tmp_path / "out", script_options, best=False)
        assert set(project.iterdir()) == files
        assert (tmp_path / "out").exists() == (code == 0)
        return SimpleNamespace(code=code, said="".join(capsys.readouterr()), out=tmp_path / "out")

    return run


@pytest.mark.parametrize(
    "parts",
    [
        pytest.param({}, id="epochs"),
        pytest.param({"loop": SYNC}, id="sync"),
        pytest.param({"after": f"{SAVE}; sys.exit()"}, id="exit"),
        pytest.param({"after": SAVE.replace("model.pt", "../model.pt")}, id="above the project"),
    ],
)
def test_the_script_saves_the_global_model_without_training(run_export, parts):
    result = run_export(**parts)
    assert os.listdir(result.out) == ["model.pt"]  # noqa: PTH208 - only the names matter
    saved = torch.load(result.out / "model.pt")
    np.testing.assert_equal({name: tensor.numpy() for name, tensor in saved.items()}, GLOBAL)
    assert "the global weights are in model.pt" in result.said
    assert "warning" not in result.said


@pytest.mark.parametrize("is_changed", [False, True])
def test_the_names_of_a_tied_tensor_may_differ_in_the_global_model(
    run_export, monkeypatch, is_changed
):
    # Masks, compression and noise treat each name as a tensor of its own.
    monkeypatch.setitem(GLOBAL, "tied", np.nextafter(GLOBAL["weight"], 1))
    after = f"model.weight.data += {int(is_changed)}; {SAVE}"
    result = run_export(before="model.tied = model.weight", after=after)
    assert ("changes the global model" in result.said) == is_changed
    assert result.code == (2 if is_changed else 0)


@pytest.mark.parametrize(
    ("parts", "remark"),
    [
        ({"after": f"model.half(); {SAVE}"}, "global weights were not found"),
        ({"before": "torch.save(model, 'start.pt')"}, "untrained weights in start.pt"),
        (
            {"before": "ema = copy.deepcopy(model)", "after": "torch.save([model, ema], 'a.pt')"},
            "a.pt also has weights from before",
        ),
        (
            {"before": "model.head, share = torch.nn.PReLU(), ['weight', 'bias']"},
            "untrained here: head.weight",
        ),
        ({"before": "others = [torch.nn.PReLU()]"}, "untrained here: PReLU.weight"),
        (
            {"before": "model.base, share = torch.nn.PReLU().requires_grad_(False), 'trainable'"},
            "as it did at the sites: base.weight",
        ),
    ],
)
def test_names_differences_from_the_global_model(run_export, parts, remark):
    result = run_export(**parts)
    assert result.code == 0
    assert remark in result.said


@pytest.mark.parametrize(
    ("parts", "reason"),
    [
        ({"after": ""}, 'torch.save(model.state_dict(), "model.pt")'),
        ({"before": SAVE, "after": "Path('a.log').write_text('done')"}, "saves no model"),
        ({"before": "ema = copy.deepcopy(model)", "after": "torch.save(ema, 'a')"}, "untrained"),
        ({"after": f"model.bias.data += 1e-6; {SAVE}"}, "changes the global model (bias)"),
        ({"loop": SYNC.replace(".epochs", ".epochs * 0")}, "changes the global model (weight)"),
        (
            {
                "before": f"{SAME_WEIGHT}; ema = copy.deepcopy(model)",
                "after": "torch.save(ema, 'a')",
            },
            "untrained",
        ),
        (
            {
                "before": "model.weight.data.zero_(); ema = copy.deepcopy(model)",
                "after": "torch.save(ema, 'a')",
            },
            "untrained",
        ),
        ({"after": "import shutil; shutil.copy('train.py', 'final.pt')"}, "saves no model"),
        ({"after": "Path('metrics.json').touch()"}, "saves no model"),
        ({"after": "print(epoch)"}, "give those a value before the loop"),
        ({"before": "open('patients.csv')"}, "stand-in data"),
        ({"args": ["{data}"]}, "pass --data"),
        ({"before": "model = torch.nn.Linear(2, 1)"}, "differ in the tensor 'weight'"),
    ],
)
def test_an_export_fails_with_the_remedy(run_export, parts, reason):
    result = run_export(**parts)
    assert result.code == 2
    assert reason in result.said


def test_links_and_files_of_an_earlier_run_stay_in_the_copy(run_export, tmp_path):
    real = tmp_path / "project/real"
    real.mkdir(parents=True)
    real.with_name("link").symlink_to(real)
    real.with_name("words").touch()
    shutil.copy2(real.with_name("words"), real)
    (tmp_path / "out").mkdir()
    result = run_export(
        after="torch.save(model, 'link/a'); import shutil; shutil.copy2('words', 'link')"
    )
    assert {path.name for path in (result.out / "real").iterdir()} == {"a", "words"}
    assert not (real / "a").exists()


def test_the_script_gets_the_stand_in_data_and_other_arguments(run_export, tmp_path):
    overrides = (("spec.task.script.args", '["{data}", "{index}", "{epochs}"]'),)
    before = "Path('arguments').write_text(' '.join(sys.argv[1:]))"
    result = run_export(before, data=tmp_path / "data", overrides=overrides)
    assert (result.out / "arguments").read_text() == f"{tmp_path}/data 0 2"


@pytest.mark.parametrize("code", ["elsewhere", "project/run", "project/venv/library"])
def test_a_script_that_a_run_names_outside_the_users_files_needs_consent(
    run_export, tmp_path, monkeypatch, code
):
    run_dir = tmp_path / "project/run"
    for folder in (run_dir, tmp_path / "project/venv", tmp_path / code):
        write_job(folder)
    for name in ("project/run/events.jsonl", "project/venv/pyvenv.cfg", f"{code}/train.py"):
        (tmp_path / name).touch()
    save_launch(run_dir, tmp_path / "project/.." / code)
    options = {"before": "print('has started')", "source": run_dir, "project": None}

    result = run_export(**options)
    assert "pass --yes" in result.said
    assert "has started" not in result.said
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(typer, "confirm", lambda question, **_: print(question))
    assert "Run it?" in run_export(**options).said


def test_variables_that_only_a_run_sets_need_consent(run_export, tmp_path, monkeypatch):
    monkeypatch.setenv("MARKER", "mine")
    run_dir = tmp_path / "run"
    write_job(run_dir, env=[{"name": "MARKER", "value": "of the run"}])
    (run_dir / "events.jsonl").touch()
    said = run_export(source=run_dir).said
    assert "MARKER" in said
    assert "pass --yes" in said
    assert os.environ["MARKER"] == "mine"


def test_a_site_is_asked_before_it_runs_the_organizers_script(run_export, tmp_path):
    (tmp_path / "report.json").touch()
    assert "pass --yes" in run_export().said
    assert run_export(is_confirmed=True).code == 0


def test_the_command_exports_the_last_or_the_best_model_of_a_real_run(tmp_path):
    write_job(tmp_path, ["model.npy"])
    (tmp_path / "train.py").write_text("""
import sys, numpy as np, fedcore
model = {"w": np.full(1, 0.1)}
evaluate = lambda: {"samples": 50, "loss": abs(model["w"][0] - 1.1)}
for epoch in fedcore.epochs(2, model, samples=1, evaluate=evaluate):
    model["w"] += 1
np.save(sys.argv[1], model["w"])
""")

    def fedcore(*words):
        return warm.run([FEDCORE, *words], cwd=tmp_path, capture_output=True, text=True)

    assert fedcore("run", "--no-report").returncode == 0
    assert fedcore("export", "latest").returncode == 0
    assert "not an empty folder" in fedcore("export", "latest", "--best").stderr
    assert fedcore("export", "latest", "--best", "-o", "best").returncode == 0
    if landlock_version():
        absolute = f"--set=spec.task.script.args=[{tmp_path}/model.npy]"
        refused = fedcore("export", "latest", "--best", "-o", "a", absolute)
        assert "only to its copy of the project" in refused.stderr
        assert "the loop does not run" not in refused.stderr
    saved = [np.load(tmp_path / folder / "model.npy") for folder in (".", "exported-model", "best")]
    assert saved == [2.1, 2.1, 1.1]


def test_a_model_is_recognized_without_the_head_that_only_trains_it(run_export, monkeypatch):
    monkeypatch.setitem(GLOBAL, "weight", np.float32([[0.123, 0.456, 0.789]]))
    monkeypatch.setitem(GLOBAL, "head.weight", np.random.default_rng(0).random(8, np.float32))
    result = run_export("model.head = torch.nn.PReLU(8)", after="torch.save(model.weight, 'a.pt')")
    assert "the global weights are in a.pt" in result.said
