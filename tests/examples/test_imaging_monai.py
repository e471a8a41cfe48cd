"""The template monai, against MONAI's metrics of the exported bundle on the pooled cases."""

import json
import runpy
import sys

import nibabel
import numpy as np
import pytest
import torch
import yaml
from safetensors.torch import load_file

from fedcore.cli.init import init
from fedcore.metrics.classes import class_results
from support import warm
from support.json_lines import read_json_lines
from support.programs import program
from tests.examples.conftest import TEMPLATES

pytestmark = [
    pytest.mark.examples,
    pytest.mark.fresh_process,
    pytest.mark.filterwarnings("default"),
]

CLASSES = ["liver", "tumor"]
SITES = {"a": (60, [1, 2]), "b": (6, [1]), "c": (6, [])}
"""The number of cases at each site, and their labels."""


@pytest.fixture
def volumes():
    return runpy.run_path(str(TEMPLATES["monai"] / "volumes.py"))


@pytest.fixture
def train(monkeypatch):
    """The variables of the template's script."""
    monkeypatch.syspath_prepend(TEMPLATES["monai"])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    return runpy.run_path(str(TEMPLATES["monai"] / "train.py"))


@pytest.fixture
def sites(tmp_path, volumes):
    for seed, (name, (count, labels)) in enumerate(SITES.items()):
        volumes["make_up_cases"](tmp_path / "sites" / name, count, labels, seed)
    return sorted(tmp_path.glob("sites/*"))


def create_project(folder, **changes):
    assert init("project", folder, "monai") == 0
    path = folder / "project/job.yaml"
    job = yaml.safe_load(path.read_text())
    job["spec"] |= {"rounds": 3, "quorum": {"percent": 100}, **changes}
    path.write_text(json.dumps(job))
    return path


def python(folder, *words):
    command = [sys.executable, *words]
    done = warm.run(command, cwd=folder, capture_output=True, text=True, timeout=550)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def fedcore(folder, *words):
    return python(folder, "-m", "fedcore.cli.main", *words)


def export(folder, run):
    """Export without any data, and return the bundle."""
    assert "warning" not in fedcore(folder, "export", run, "-o", "exported", "--yes")
    bundle = folder / "exported/bundle"
    torch.testing.assert_close(
        torch.load(bundle / "models/model.pt"), load_file(run / "model.safetensors"), rtol=0, atol=0
    )
    return bundle


def evaluate_pooled(folder, bundle, cases):
    """Return MONAI's Dice and HD95 by case and class, from the files that its bundle writes."""
    from monai.metrics import DiceMetric, HausdorffDistanceMetric
    from monai.networks import one_hot

    # The sites use the same file names.
    (folder / "pooled").mkdir()
    names = [f"{number}.nii.gz" for number in range(len(cases))]
    for name, case in zip(names, cases, strict=True):
        (folder / "pooled" / name).symlink_to(case["image"])
    python(folder, "project/predict.py", bundle, *(f"pooled/{name}" for name in names))

    dice = DiceMetric(include_background=False)
    hd95 = HausdorffDistanceMetric(percentile=95)
    for name, case in zip(names, cases, strict=True):
        predicted, true = nibabel.load(folder / "predictions" / name), nibabel.load(case["label"])
        np.testing.assert_allclose(predicted.affine, true.affine, atol=1e-4)
        masks = [
            one_hot(torch.from_numpy(file.get_fdata())[None, None], 3) for file in (predicted, true)
        ]
        dice(*masks)
        hd95(*masks, spacing=[float(size) for size in true.header.get_zooms()])
    return dice.get_buffer().double().numpy(), hd95.get_buffer().double().numpy()


def assert_reports_pooled_metrics(folder, run, sites, train):
    cases = []
    for site in sites:
        _, held_out = train["split"](train["find_cases"](site, CLASSES, 1))
        assert held_out
        cases += held_out
    dice, hd95 = evaluate_pooled(folder, export(folder, run), cases)
    summary = json.loads((run / "summary.json").read_text())
    assert not summary.get("caveats")
    assert not summary["workers_unfinished"]

    # MONAI's HD95 is infinite for a missed class, and for a false alarm.
    for name, values in {"dice": dice, "hd95": np.where(np.isinf(hd95), np.nan, hd95)}.items():
        expected = np.nanmean(values, axis=0)
        print(f"FIGURES: {name} {summary['metrics'][name]}, MONAI's {expected.mean()}")
        rows = summary["metrics_by_class"][name]
        assert [row["name"] for row in rows] == CLASSES
        assert [row["value"] for row in rows] == pytest.approx(expected, rel=1e-6)
        assert summary["metrics"][name] == pytest.approx(expected.mean(), rel=1e-6)
    false_alarms = (np.isnan(dice) & np.isinf(hd95)).sum(axis=0)
    rows = summary["metrics_by_class"]["dice"]
    assert [row["columns"]["false alarms"] for row in rows] == false_alarms.tolist()
    assert min(row["value"] for row in rows) > 0.5  # it has learned both classes


def test_a_kill_changes_nothing_and_the_job_reports_the_metrics_of_its_export(
    tmp_path, sites, train
):
    create_project(tmp_path)
    files = sorted(tmp_path.glob("sites/**/*"))
    options = ["project", "--data", "sites/*", "--no-report"]
    fedcore(tmp_path, "run", *options, "--run-dir", "whole")
    fedcore(tmp_path, "run", *options, "--run-dir", "run", "--kill=worker-0@2")
    run = tmp_path / "run"
    assert json.loads((run / "summary.json").read_text())["worker_restarts"] == 1
    model = (run / "model.safetensors").read_bytes()
    assert model == (tmp_path / "whole/model.safetensors").read_bytes()
    assert sorted(tmp_path.glob("sites/**/*")) == files
    assert_reports_pooled_metrics(tmp_path, run, sites, train)


@pytest.mark.studies
@pytest.mark.linux
def test_three_sandboxed_and_masked_sites_report_the_metrics_of_the_export(tmp_path, sites, train):
    from fedcore_studies.federation.site.joining import add_dataset
    from support.federation import WarmFederation

    program("bwrap")
    federation = WarmFederation(tmp_path, tuple(SITES))
    for site in sites:
        add_dataset(tmp_path / site.name / "site.yaml", "default", site, {"minCount": 2}, {})
    study = {"purpose": "Segment tumors.", "contact": "Study office", "metrics": ["dice", "hd95"]}
    job = federation.add_job(create_project(tmp_path, study=study))
    try:
        federation.start_all()
        federation.approve_at(SITES, job)
        assert federation.wait_for_end(job) == "Succeeded"
    finally:
        federation.close()

    assert (job.path / "masked-sum").exists()
    updates = [
        line for line in read_json_lines(job.path / "events.jsonl") if "eval_samples" in line
    ]
    assert updates
    assert not any(update["metrics"] for update in updates)
    assert_reports_pooled_metrics(tmp_path, job.path, sites, train)


def test_alone_it_trains_on_made_up_scans_with_two_channels_and_a_ct_window(tmp_path, volumes):
    project = create_project(tmp_path).parent
    config = yaml.safe_load((project / "inference.yaml").read_text())
    [window] = [line for line in (project / "README.md").open() if line.startswith("intensity:")]
    config |= yaml.safe_load(window) | {"image_channels": 2, "classes": ["spleen"]}
    (project / "inference.yaml").write_text(yaml.safe_dump(config))
    python(project, "train.py", "--epochs=1", "--batch-size=3")

    volumes["make_up_cases"](tmp_path / "new", 1, [1], 0, channels=2)
    scan = tmp_path / "new/imagesTr/0.nii.gz"
    python(project, "predict.py", "bundle", scan)
    assert nibabel.load(project / "predictions/0.nii.gz").shape == nibabel.load(scan).shape[:3]


def test_a_missed_class_is_counted_and_an_absent_one_is_not(tmp_path, volumes, train):
    volumes["make_up_cases"](tmp_path, 3, [1], 0)
    cases = train["find_cases"](tmp_path, CLASSES, 1)
    model = torch.nn.Conv3d(1, 3, 1)
    model.weight.data.zero_()
    model.bias.data = torch.tensor([0.0, 0.0, 1.0])  # all is tumor
    result = train["evaluate"](model, cases, "cpu")
    assert result["dice"].value() == 0
    liver, tumor = class_results(result["hd95"])
    assert (liver.infinite, liver.patients, tumor.infinite, tumor.patients) == (3, 3, 0, 0)

    model.bias.data[0] = torch.nan
    assert np.isnan(train["evaluate"](model, cases, "cpu")["dice"])


def rewrite(path, change):
    volume = nibabel.load(path)
    changed = nibabel.Nifti1Image(volume.get_fdata(), volume.affine)
    nibabel.save(change(changed) or changed, path)


def write_labels(folder, labels):
    (folder / "dataset.json").write_text(json.dumps({"labels": labels}))


IMAGE, LABEL = "imagesTr/0.nii.gz", "labelsTr/0.nii.gz"
DAMAGES = {
    "needs NIfTI files": lambda site: (site / IMAGE).unlink(),
    "is missing": lambda site: (site / LABEL).unlink(),
    "with the voxels of": lambda site: rewrite(site / LABEL, lambda file: file.slicer[::-1]),
    "convert it to mm": lambda site: rewrite(
        site / IMAGE, lambda file: file.header.set_xyzt_units("meter")
    ),
    "edit image_channels": lambda site: rewrite(
        site / IMAGE, lambda file: nibabel.concat_images([file, file])
    ),
    "has the labels {3.0}": lambda site: rewrite(site / LABEL, lambda file: file.dataobj.fill(3)),
    "has the labels {'1': 'tumor'}": lambda site: write_labels(site, {"1": "tumor"}),
    "has the labels {'liver': 2}": lambda site: write_labels(site, {"liver": 2}),
}


@pytest.mark.parametrize("problem", DAMAGES)
def test_data_that_does_not_fit_is_refused(tmp_path, volumes, train, problem):
    volumes["make_up_cases"](tmp_path, 1, [1], 0)
    (tmp_path / "imagesTr/._0.nii.gz").touch()
    write_labels(tmp_path, {"0": "background", "1": "Liver"})

    def load():
        [case] = train["find_cases"](tmp_path, CLASSES, 1)
        train["load_label"](case)

    load()
    DAMAGES[problem](tmp_path)
    with pytest.raises(ValueError, match=r".") as refusal:
        load()
    assert problem in str(refusal.value)
