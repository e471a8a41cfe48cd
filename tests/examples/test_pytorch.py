"""The template `pytorch`: its model is the mean by hand, and loads into torchvision."""

import json
import runpy
import subprocess
import sys
from argparse import Namespace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.utils.data import default_collate
from torchvision.models import resnet18

import fedcore
from fedcore._util.process.landlock import landlock_version
from fedcore.cli.run import _note_shared_data
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.reporting.write_report import read_summary
from fedcore.spec.loading import load_job
from support.delivered import assert_reported
from support.image_folders import write_images
from support.limits import HANG_SECONDS
from tests.examples.conftest import TEMPLATES

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

CLASSES = ["blue", "green", "red"]
SITES = [{"blue": 30, "green": 30, "red": 30}, {"blue": 9, "red": 12}]
"""The second site is small, and lacks a class."""
ARGUMENTS = ["--epochs", "{epochs}", "--size", "32", "--classes", *CLASSES]


@pytest.fixture
def run_on_images(run_template, tmp_path):
    for index, images in enumerate(SITES):
        write_images(tmp_path / f"site-{index}", images, index)

    def run(*options, arguments=ARGUMENTS):
        return run_template(
            "pytorch",
            "--no-report",
            "--workers=2",
            "--rounds=2",
            "--data=site-{index}",
            f"--set=spec.task.script.args={json.dumps(arguments)}",
            *options,
        )

    return run


@pytest.fixture
def set_up(tmp_path, monkeypatch):
    """Run a site's script in this process up to its loop, and return what it has passed there."""

    monkeypatch.syspath_prepend(TEMPLATES["pytorch"])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def run(index):
        site = Namespace()

        def epochs(_count, *objects, evaluate, agree):
            site.model, site.optimizer, site.loader = objects
            site.evaluate = evaluate
            return ()

        monkeypatch.setattr(fedcore, "epochs", epochs)
        words = [word.replace("{epochs}", "2") for word in ARGUMENTS]
        monkeypatch.setattr(sys, "argv", ["train.py", f"--data={tmp_path}/site-{index}", *words])
        runpy.run_path(str(TEMPLATES["pytorch"] / "train.py"), run_name="__main__")
        return site

    yield run
    sys.modules.pop("model", None)


def test_it_reports_the_metrics_of_a_model_that_torchvision_loads(run_on_images, set_up):
    run_dir = run_on_images()
    delivered = load_file(run_dir / "model.safetensors")
    resnet18(num_classes=3).load_state_dict(delivered)

    results = []
    for index in range(2):
        site = set_up(index)
        site.model.load_state_dict(delivered)
        results.append(site.evaluate())
    samples = [result["samples"] for result in results]
    expected = {
        name: np.average([result[name] for result in results], weights=samples)
        for name in ("loss", "accuracy")
    }
    assert_reported(run_dir, expected)
    # The site that lacks green still calls red 2.
    assert {label for _, label in site.loader.dataset} == {0, 2}


def test_an_evaluation_scores_all_images(run_on_images, set_up, tmp_path, monkeypatch):
    run_dir = run_on_images("--rounds=1")
    command = [sys.executable, "-m", "fedcore.cli.main", "evaluate", run_dir, "--data=site-0"]
    command.append("--run-dir=test")
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_SECONDS
    )
    assert done.returncode == 0, done.stderr
    assert "evaluated fewer samples" not in done.stdout + done.stderr

    monkeypatch.setenv("FEDCORE_EVALUATE_ONLY", "1")
    site = set_up(0)
    site.model.load_state_dict(load_file(run_dir / "model.safetensors"))
    expected = site.evaluate()
    assert expected["samples"] == 90
    reported = read_summary(tmp_path / "test").metrics["test_loss"]
    assert reported == pytest.approx(expected["loss"], rel=1e-4)


def test_a_damaged_image_is_named(set_up, tmp_path):
    write_images(tmp_path / "site-0", SITES[0])
    for image in (tmp_path / "site-0/red").iterdir():
        image.write_bytes(image.read_bytes()[:60])
    with pytest.raises(ValueError, match=r"cannot read 30 files of red, such as .*red/\d+\.png"):
        set_up(0)


def test_its_prediction_needs_no_fedcore(run_on_images, tmp_path):
    arguments = [*ARGUMENTS, "--batch-size", "8", "--lr", "0.003"]
    run_dir = run_on_images("--rounds=4", "--workers=1", arguments=arguments)
    (tmp_path / "project/fedcore.py").write_text("raise ImportError")
    images = [tmp_path / f"site-0/{name}/0.png" for name in CLASSES]
    command = [sys.executable, tmp_path / "project/predict.py", run_dir / "best.safetensors"]
    lines = subprocess.check_output([*command, *images], text=True, timeout=HANG_SECONDS)
    assert [line.split()[1] for line in lines.splitlines()] == CLASSES
    mistyped = subprocess.run([*command, "none.png"], capture_output=True, timeout=HANG_SECONDS)
    assert mistyped.stderr.endswith(b"there is no file none.png\n")


def test_its_model_remembers_the_classes(run_on_images, tmp_path):
    run_dir = run_on_images("--rounds=1", "--workers=1", arguments=["--size", "32"])
    by_class = read_summary(run_dir).metrics_by_class["balanced_accuracy"]
    assert [result.name for result in by_class] == CLASSES

    def run(*arguments):
        command = [sys.executable, "-m", "fedcore.cli.main", *arguments]
        options = {"cwd": tmp_path, "timeout": HANG_SECONDS}
        return subprocess.run(command, capture_output=True, text=True, **options)

    assert run("export", run_dir, "-o", "exported").returncode == 0
    exported = torch.load(tmp_path / "exported/classifier.pt")
    assert (exported["classes"], exported["size"]) == (CLASSES, 32)

    (tmp_path / "site-0/red").rename(tmp_path / "site-0/Red")
    for command in (["evaluate", "--run-dir=test"], ["export", "-o", "other"]):
        done = run(*command, run_dir, "--data=site-0")
        assert done.returncode != 0
        assert '["Red", "blue", "green"] instead of' in " ".join(
            (done.stdout + done.stderr).split()
        )


def test_it_trains_the_mean(run_on_images, set_up, tmp_path):
    # With one batch per epoch, the order of the images does not matter.
    start = resnet18(num_classes=3).state_dict()
    save_file(start, tmp_path / "start.safetensors")
    run_dir = run_on_images(
        "--rounds=1",
        f"--set=spec.task.initialWeights={tmp_path / 'start.safetensors'}",
        arguments=[*ARGUMENTS, "--batch-size", "100"],
    )

    sites = [set_up(index) for index in range(2)]
    for site in sites:
        site.model.load_state_dict(start)
        site.model.train()
        inputs, targets = default_collate(list(site.loader.dataset))
        torch.nn.functional.cross_entropy(site.model(inputs), targets).backward()
        site.optimizer.step()
    sizes = [len(site.loader.dataset) for site in sites]
    delivered = load_file(run_dir / "model.safetensors")
    for name in start:
        values = [site.model.state_dict()[name].double().numpy() for site in sites]
        expected = np.average(values, axis=0, weights=sizes)
        np.testing.assert_allclose(delivered[name], expected, rtol=0, atol=1e-4, err_msg=name)


def test_a_forgotten_pattern_is_pointed_out(tmp_path, capsys, monkeypatch):
    write_images(tmp_path / "hospitals/north", {"red": 1})
    monkeypatch.chdir(tmp_path)
    spec = load_job(TEMPLATES["pytorch"] / "job.yaml").spec
    for path, is_noted in {"hospitals": True, "hospitals/{north,south}": False}.items():
        monkeypatch.setenv("FEDCORE_DATA", path)
        _note_shared_data(spec, TerminalMessenger())
        assert ("--data 'hospitals/*'" in capsys.readouterr().err) == is_noted


def test_a_missing_class_is_named_with_its_remedy(run_on_images):
    with pytest.raises(
        AssertionError, match=r'(?s)full list of classes.*worker-1: classes = ."blue", "red"'
    ):
        run_on_images(arguments=["--epochs", "{epochs}", "--size", "32"])


@pytest.mark.skipif(not landlock_version(), reason="needs Landlock")
def test_baselines_train_on_each_folder_and_leave_the_saved_model(run_on_images, tmp_path):
    arguments = [*ARGUMENTS, "--output", "model-{index}.pt"]
    run_dir = run_on_images("--set=spec.evaluation.baselines=true", arguments=arguments)
    samples = []
    for index in range(2):
        saved = torch.load(tmp_path / f"project/model-{index}.pt")
        delivered = load_file(run_dir / "model.safetensors")
        torch.testing.assert_close(dict(saved["model"]), delivered, rtol=0, atol=0)
        comparison = json.loads((run_dir / f"state/worker-{index}/comparison.json").read_text())
        federated, alone = comparison["scores"]
        assert alone["samples"] == federated["samples"]
        samples.append(alone["samples"])
    assert samples[0] > samples[1]
