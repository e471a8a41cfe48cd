"""The template nnunet, against nnU-Net's planner, predictor and evaluation on the pooled cases."""

import json
import re
import shutil
import subprocess
import sys
from importlib import import_module
from types import SimpleNamespace

import numpy as np
import pytest
import SimpleITK
import torch
import yaml
from nnunetv2.evaluation.evaluate_predictions import compute_metrics_on_folder
from nnunetv2.experiment_planning.dataset_fingerprint.fingerprint_extractor import (
    DatasetFingerprintExtractor,
)
from nnunetv2.experiment_planning.experiment_planners.default_experiment_planner import (
    ExperimentPlanner,
)
from nnunetv2.imageio.simpleitk_reader_writer import SimpleITKIO
from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
from nnunetv2.utilities.crossval_split import generate_crossval_split
from PIL import Image
from safetensors.torch import load_file

from fedcore.cli.init import init
from support import warm
from support.json_lines import read_json_lines
from support.programs import program
from tests.examples.conftest import TEMPLATES
from tests.examples.test_imaging_nnunet_plans import (
    DATASET,
    describe_networks,
    intensity_error,
    spacing_error,
)

pytestmark = [
    pytest.mark.examples,
    pytest.mark.fresh_process,
    pytest.mark.filterwarnings("default"),
]

REGIONS = DATASET | {
    "labels": {"background": 0, "whole": [1, 2], "core": [2]},
    "regions_class_order": [1, 2],
}
SITES = {
    # Cases, the highest label, and the spacing along z, y and x.
    "a": (50, 2, (2.0, 1.0, 1.0)),
    "b": (5, 1, (2.5, 0.9, 0.9)),
    "c": (10, 0, (1.8, 1.2, 1.2)),
}


def write_site(folder, dataset):
    """Write a raw dataset with a ball in each image, and a brighter one inside it."""
    count, highest_label, typical_spacing = SITES[folder.name]
    generator = np.random.default_rng(count)
    for number in range(count):
        shape = generator.integers([5, 16, 16], [8, 20, 20])
        spacing = np.multiply(typical_spacing, generator.uniform(0.9, 1.1))
        center = shape * generator.uniform(0.4, 0.6, 3)
        distance = np.linalg.norm((np.indices(shape).T - center) * spacing, axis=-1).T
        labels = np.minimum((distance < 6.5).astype(np.uint8) + (distance < 4), highest_label)
        image = 100.0 * labels + generator.normal(count / 2, 15, shape)
        name = f"{folder.name}{number:02}"
        for array, path in [
            (image.astype(np.float32), folder / "imagesTr" / f"{name}_0000.nii.gz"),
            (labels, folder / "labelsTr" / f"{name}.nii.gz"),
        ]:
            path.parent.mkdir(parents=True, exist_ok=True)
            volume = SimpleITK.GetImageFromArray(array)
            volume.SetSpacing(spacing[::-1].tolist())
            SimpleITK.WriteImage(volume, path)
    # One site has saved the file with sorted keys, which swaps nnU-Net's regions.
    (folder / "dataset.json").write_text(json.dumps(dataset, sort_keys=folder.name == "b"))
    return folder


def create_project(folder, dataset, **changes):
    assert init("project", folder, "nnunet") == 0
    project = folder / "project"
    (project / "dataset.json").write_text(json.dumps(dataset))
    job = yaml.safe_load((project / "job.yaml").read_text())
    job["spec"]["task"]["script"]["args"] += ["--iterations", 10]
    job["spec"] |= {"rounds": 4, "quorum": {"percent": 100}, **changes}
    (project / "job.yaml").write_text(json.dumps(job))
    return project


def fedcore(folder, *words):
    command = [sys.executable, "-m", "fedcore.cli.main", *words]
    done = warm.run(command, cwd=folder, capture_output=True, text=True, timeout=550)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def export(folder, run):
    """Export without any data, and return nnU-Net's predictor with that model."""
    output = fedcore(folder, "export", run, "-o", "exported", "--yes")
    assert "warning" not in output
    model = folder / "exported/model"
    files = {str(path.relative_to(model)) for path in model.parent.rglob("*") if path.is_file()}
    assert files == {"plans.json", "dataset.json", "fold_0/checkpoint_final.pth"}

    predictor = nnUNetPredictor(device=torch.device("cpu"), allow_tqdm=False)
    predictor.initialize_from_trained_model_folder(str(model), use_folds=None)
    exported = predictor.network.state_dict()
    for name, tensor in load_file(run / "model.safetensors").items():
        # Under masks, the names of a tied tensor can be a rounding error apart.
        torch.testing.assert_close(exported[name], tensor, rtol=0, atol=1e-7)
    return predictor


def evaluate_pooled(predictor, sites, folder):
    """Return nnU-Net's summary of the cases that fold 0 holds out at each site."""
    (truths := folder / "truths").mkdir()
    (predictions := folder / "predictions").mkdir()
    images, outputs = [], []
    for site in sites:
        names = sorted(path.name.removesuffix(".nii.gz") for path in site.glob("labelsTr/*"))
        for name in generate_crossval_split(names)[0]["val"]:
            shutil.copy(site / "labelsTr" / f"{name}.nii.gz", truths)
            images.append([str(site / "imagesTr" / f"{name}_0000.nii.gz")])
            outputs.append(str(predictions / name))
    predictor.predict_from_files_sequential(images, outputs)

    labels = predictor.label_manager
    classes = labels.foreground_regions if labels.has_regions else labels.foreground_labels
    return compute_metrics_on_folder(
        str(truths), str(predictions), None, SimpleITKIO(), ".nii.gz", classes, num_processes=1
    )


def assert_reports_pooled_dice(run, predictor, sites, folder):
    expected = evaluate_pooled(predictor, sites, folder)
    summary = json.loads((run / "summary.json").read_text())
    reported = summary["metrics"]["dice"]
    print(f"FIGURES: Dice {reported}, nnU-Net's {expected['foreground_mean']['Dice']}")
    assert reported == pytest.approx(expected["foreground_mean"]["Dice"], abs=1e-6)
    assert all(scores["Dice"] > 0.2 for scores in expected["mean"].values())  # it has learned
    assert not summary.get("caveats")


def plan_pooled(sites, dataset, folder, monkeypatch):
    """Return the plans that nnU-Net makes from the files of all sites."""
    name = "Dataset002_Pooled"
    for site in sites:
        shutil.copytree(site, folder / "raw" / name, dirs_exist_ok=True)
    count = len(list(folder.glob(f"raw/{name}/labelsTr/*")))
    (folder / "raw" / name / "dataset.json").write_text(
        json.dumps(dataset | {"numTraining": count})
    )
    monkeypatch.setenv("nnUNet_raw", str(folder / "raw"))
    monkeypatch.setenv("nnUNet_preprocessed", str(folder / "preprocessed"))
    extractor = DatasetFingerprintExtractor(name, num_processes=1)
    extractor.num_foreground_voxels_for_intensitystats = 1e7  # a tenth, to save memory
    extractor.run()
    return json.loads(json.dumps(ExperimentPlanner(name).plan_experiment()))


def test_a_job_with_regions_and_a_kill_reports_the_dice_of_its_export(tmp_path, monkeypatch):
    sites = [write_site(tmp_path / "sites" / name, REGIONS) for name in SITES]
    files = sorted(tmp_path.glob("sites/**/*"))
    create_project(tmp_path, REGIONS)
    run = tmp_path / "run"
    options = ["--data", "sites/*", "--kill=worker-1@2", "--no-report"]
    fedcore(tmp_path, "run", "project", "--run-dir", run, *options)
    assert json.loads((run / "summary.json").read_text())["worker_restarts"] == 1
    assert sorted(tmp_path.glob("sites/**/*")) == files

    predictor = export(tmp_path, run)
    assert predictor.label_manager.foreground_regions == [(1, 2), (2,)]
    assert_reports_pooled_dice(run, predictor, sites, tmp_path)

    plans = predictor.plans_manager.plans
    expected = plan_pooled(sites, REGIONS, tmp_path, monkeypatch)
    assert describe_networks(plans) == describe_networks(expected)
    assert spacing_error(plans, expected) < 1e-6
    assert intensity_error(plans, expected) < 0.01


@pytest.mark.studies
@pytest.mark.linux
def test_three_sandboxed_and_masked_sites_report_the_dice_of_the_export(tmp_path):
    from fedcore_studies.federation.site.joining import add_dataset
    from support.federation import WarmFederation

    program("bwrap")
    federation = WarmFederation(tmp_path, tuple(SITES))
    sites = [write_site(tmp_path / "sites" / name, DATASET) for name in SITES]
    for site in sites:
        add_dataset(tmp_path / site.name / "site.yaml", "default", site, {"minCount": 1}, {})
    study = {"purpose": "Segment tumors.", "contact": "Study office", "sums": 4100}
    job = federation.add_job(create_project(tmp_path, DATASET, study=study) / "job.yaml")
    try:
        federation.start_all()
        federation.approve_at(SITES, job)
        assert federation.wait_for_end(job) == "Succeeded"
    finally:
        federation.close()

    for name in SITES:
        audit = read_json_lines(tmp_path / name / "site/audit.jsonl")
        assert [line["masked"] for line in audit if line["event"] == "contributed"] == 17 * [True]
    [summary] = tmp_path.glob("hub/**/summary.json")
    assert_reports_pooled_dice(summary.parent, export(tmp_path, summary.parent), sites, tmp_path)


def test_alone_it_trains_on_pictures_with_ignored_pixels_and_own_splits(tmp_path):
    dataset = {
        "channel_names": {"0": "R", "1": "G", "2": "B"},
        "labels": {"background": 0, "lesion": 1, "ignore": 2},
        "file_ending": ".png",
        "overwrite_image_reader_writer": "NaturalImage2DIO",
    }
    project = create_project(tmp_path, dataset)
    site = tmp_path / "site"
    (site / "imagesTr").mkdir(parents=True)
    (site / "labelsTr").mkdir()
    generator = np.random.default_rng(0)
    for name in "abc":
        picture = generator.integers(1, 255, (20, 24, 3), np.uint8)
        Image.fromarray(picture).save(site / f"imagesTr/{name}_0000.png")
        Image.fromarray(picture[..., 0] // 90).save(site / f"labelsTr/{name}.png")
    (site / "splits_final.json").write_text(json.dumps([{"train": ["a", "b"], "val": ["c"]}]))

    options = ["--data", site, "--epochs=1", "--iterations=1", "--processes=2"]
    command = [sys.executable, "train.py", *options]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 training and 1 validation cases" in done.stdout

    predictor = nnUNetPredictor(device=torch.device("cpu"), allow_tqdm=False)
    predictor.initialize_from_trained_model_folder(str(project / "model"), use_folds=None)
    [mask] = predictor.predict_from_files_sequential([[str(site / "imagesTr/c_0000.png")]], None)
    assert mask.shape == (1, 20, 24)


def test_ignored_voxels_are_not_scored_and_a_false_alarm_scores_zero(cases):
    dataset = {"labels": {"background": 0, "organ": 1, "tumor": 2, "cyst": 3, "ignore": 4}}
    trainer = SimpleNamespace(dataset_json=dataset, label_manager=cases.make_label_manager(dataset))
    truth = np.array([1, 1, 0, 4, 4])
    predicted = np.array([1, 0, 2, 1, 3])
    scores = import_module("train").score(predicted, truth, trainer)
    np.testing.assert_array_equal(scores, [2 / 3, 0, np.nan])


@pytest.fixture
def cases(monkeypatch):
    """The template's module."""
    monkeypatch.syspath_prepend(TEMPLATES["nnunet"])
    return import_module("cases")


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"labels": {"background": 0, "organ": 2, "tumor": 1}}, "the labels differ"),
        ({"channel_names": {"0": "T1"}}, "the channel_names differ"),
        ({"file_ending": ".nrrd"}, "has no images such as imagesTr/case_0000.nrrd"),
    ],
)
def test_a_site_that_does_not_fit_the_project_is_refused(cases, tmp_path, change, problem):
    site = write_site(tmp_path / "b", DATASET)
    with pytest.raises(ValueError, match=re.escape(problem)):
        cases.find_cases(site, DATASET | change)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"labels": {"background": 0, "organ": 1}}, "labels that dataset.json lacks: [2.0]"),
        ({"channel_names": {"0": "CT", "1": "PET"}}, "don't fit dataset.json"),
    ],
)
def test_files_that_do_not_fit_their_description_are_refused(cases, tmp_path, change, problem):
    site = write_site(tmp_path / "a", DATASET | change)
    with pytest.raises(ValueError, match=re.escape(problem)):
        cases.find_cases(site, DATASET | change)["a00"]()
