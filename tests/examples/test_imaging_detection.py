"""The template detection, against pycocotools on the pooled held-out images."""

import json
import subprocess
import sys
from importlib import import_module

import numpy as np
import pytest
import torch
import yaml
from PIL import ExifTags, Image
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from safetensors.torch import load_file

from fedcore.cli.init import init
from support import warm
from support.json_lines import read_json_lines
from support.limits import HANG_SECONDS
from support.programs import program
from tests.examples.conftest import TEMPLATES

pytestmark = [pytest.mark.examples, pytest.mark.fresh_process]

SITES = {"a": (400, ["cyst", "nodule"]), "b": (40, ["nodule"]), "c": (40, [])}
"""The images and the classes of each. The sites number the classes differently."""
COLORS = {"nodule": (200, 0, 0), "cyst": (0, 0, 200)}
POOLED_IDS = {"nodule": 1, "cyst": 2}


@pytest.fixture
def data(monkeypatch):
    """The template's module."""
    monkeypatch.syspath_prepend(TEMPLATES["detection"])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    return import_module("data")


def write_site(folder):
    """Write images of several sizes, two of each patient. Some objects are marked as crowds."""
    count, classes = SITES[folder.name]
    random = np.random.default_rng(ord(folder.name))
    folder.mkdir(parents=True)
    images, annotations = [], []
    for number in range(count):
        height, width = random.integers(60, 90, 2)
        pixels = random.integers(50, size=(height, width, 3), dtype=np.uint8)
        for category in random.choice(len(classes), random.integers(3)) if classes else ():
            left, top = random.integers([width - 30, height - 30]).tolist()
            box_width, box_height = random.integers(14, 30, 2).tolist()
            pixels[top : top + box_height, left : left + box_width] = COLORS[classes[category]]
            annotation = {"image_id": number, "category_id": int(category)}
            annotation["bbox"] = [left, top, box_width, box_height]
            annotations.append(annotation | {"iscrowd": int(random.random() < 0.05)})
        Image.fromarray(pixels).save(folder / f"{number}.png")
        images.append({"id": number, "file_name": f"{number}.png", "patient": number // 2})
    categories = [{"id": number, "name": name} for number, name in enumerate(classes)]
    coco = {"categories": categories, "images": images, "annotations": annotations}
    (folder / "annotations.json").write_text(json.dumps(coco))
    return folder


def create_project(folder, **changes):
    assert init("project", folder, "detection") == 0
    file = folder / "project/job.yaml"
    job = yaml.safe_load(file.read_text())
    job["spec"] |= {"rounds": 4, "quorum": {"percent": 100}, **changes}
    file.write_text(json.dumps(job))
    return file


def fedcore(folder, *words):
    command = [sys.executable, "-m", "fedcore.cli.main", *words]
    done = warm.run(command, cwd=folder, capture_output=True, text=True, timeout=HANG_SECONDS)
    assert done.returncode == 0, done.stdout + done.stderr


def pool_held_out(sites, data):
    """Return the held-out images of all sites, as a dataset of pycocotools."""
    images, annotations = [], []
    for site in sites:
        coco = json.loads((site / "annotations.json").read_text())
        for image in filter(data.is_held_out, coco["images"]):
            for own in coco["annotations"]:
                if own["image_id"] == image["id"]:
                    name = coco["categories"][own["category_id"]]["name"]
                    ids = {"id": len(annotations) + 1, "image_id": len(images)}
                    annotations.append(own | ids | {"category_id": POOLED_IDS[name], "area": 1})
            images.append({"id": len(images), "path": site / image["file_name"]})
    pooled = COCO()
    categories = [{"id": number} for number in POOLED_IDS.values()]
    pooled.dataset = {"images": images, "annotations": annotations, "categories": categories}
    pooled.createIndex()
    return pooled


def evaluate_export(folder, run, pooled):
    """Export without data, predict without FedCore, and return pycocotools' evaluation."""
    fedcore(folder, "export", run, "-o", "exported", "--yes")
    weights = folder / "exported/detector.pt"
    delivered = load_file(run / "model.safetensors")
    torch.testing.assert_close(dict(torch.load(weights)), delivered, rtol=0, atol=0)

    (folder / "project/fedcore.py").write_text("raise ImportError")
    paths = [image["path"] for image in pooled.dataset["images"]]
    command = [sys.executable, folder / "project/predict.py", weights, *paths, "--min-score=0"]
    lines = subprocess.check_output(command, text=True, timeout=HANG_SECONDS).splitlines()
    results = []
    for image, line in enumerate(lines):
        for found in json.loads(line)["objects"]:
            left, top, right, bottom = found["box"]
            ids = {"image_id": image, "category_id": POOLED_IDS[found["class"]]}
            box = [left, top, right - left, bottom - top]
            results.append(ids | {"bbox": box, "score": found["score"]})
    evaluation = COCOeval(pooled, pooled.loadRes(results), "bbox")
    evaluation.evaluate()
    evaluation.accumulate()
    evaluation.summarize()
    return evaluation


def assert_reports_pooled_map(folder, run, pooled):
    evaluation = evaluate_export(folder, run, pooled)
    summary = json.loads((run / "summary.json").read_text())
    exact_map, exact_ap50 = evaluation.stats[:2]
    rows = summary["metrics_by_class"]["map"]
    print(f"mAP {summary['metrics']['map']}, pycocotools' {exact_map}; {rows}")
    assert exact_map > 0.2  # it has learned
    assert summary["metrics"]["map"] == pytest.approx(exact_map, abs=0.005)
    assert np.mean([row["columns"]["AP50"] for row in rows]) == pytest.approx(exact_ap50, abs=0.005)
    exact_by_class = evaluation.eval["precision"][..., 0, -1].mean(axis=(0, 1))
    for row, exact in zip(rows, exact_by_class, strict=True):
        assert row["columns"]["at least"] - 1e-9 <= exact <= row["columns"]["at most"] + 1e-9
    assert not summary.get("caveats")


def test_it_learns_from_its_made_up_images(run_template):
    summary = json.loads((run_template("detection") / "summary.json").read_text())
    print(summary["metrics"])
    assert summary["best"]["metrics"]["map"] > 0.3
    assert not summary.get("caveats")


def test_a_job_with_a_kill_reports_the_map_of_its_export(tmp_path, data):
    sites = [write_site(tmp_path / "sites" / name) for name in SITES]
    files = sorted(tmp_path.glob("sites/**/*"))
    create_project(tmp_path)
    run = tmp_path / "run"
    options = ["--data", "sites/*", "--kill=worker-0@2", "--no-report"]
    fedcore(tmp_path, "run", "project", "--run-dir", run, *options)
    assert json.loads((run / "summary.json").read_text())["worker_restarts"] == 1
    assert sorted(tmp_path.glob("sites/**/*")) == files
    assert_reports_pooled_map(tmp_path, run, pool_held_out(sites, data))


@pytest.mark.studies
@pytest.mark.linux
def test_three_sandboxed_and_masked_sites_report_the_map_of_the_export(tmp_path, data):
    from fedcore_studies.federation.site.joining import add_dataset
    from support.federation import WarmFederation

    program("bwrap")
    federation = WarmFederation(tmp_path, tuple(SITES))
    sites = [write_site(tmp_path / "sites" / name) for name in SITES]
    for site in sites:
        rules = {"minCount": 3, "allow": "detailed"}  # for fine bins
        add_dataset(tmp_path / site.name / "site.yaml", "default", site, rules, {})
    script = {"path": "train.py", "args": ["--epochs", "{epochs}"]}
    study = {"purpose": "Find nodules.", "contact": "Study office"}
    file = create_project(tmp_path, study=study, task={"script": script, "disclosure": "detailed"})
    job = federation.add_job(file)
    try:
        federation.start_all()
        federation.approve_at(SITES, job)
        assert federation.wait_for_end(job) == "Succeeded"
    finally:
        federation.close()

    for name in SITES:
        audit = read_json_lines(tmp_path / name / "site/audit.jsonl")
        assert [line["confined"] for line in audit if "confined" in line] == [True]
    [summary] = tmp_path.glob("hub/**/summary.json")
    assert (summary.parent / "masked-sum").exists()
    assert_reports_pooled_map(tmp_path, summary.parent, pool_held_out(sites, data))


def test_a_patient_is_on_one_side(tmp_path, data):
    site = write_site(tmp_path / "b")
    train, held_out = (
        {patient for _, _, patient in data.CocoImages(site, held_out=side)}
        for side in (False, True)
    )
    assert held_out
    assert (len(train | held_out), train & held_out) == (20, set())


def test_an_unknown_class_and_16_bits_are_refused(tmp_path, data):
    site = write_site(tmp_path / "b")
    file = site / "annotations.json"
    file.write_text(file.read_text().replace("nodule", "mass"))
    with pytest.raises(ValueError, match="'mass' is not in LABELS"):
        data.CocoImages(site, held_out=False)
    Image.fromarray(np.full((4, 4), 1000, np.uint16)).save(site / "deep.png")
    with pytest.raises(ValueError, match="more than 8 bits"):
        data.read_image(site / "deep.png")


def test_boxes_belong_to_the_upright_image(tmp_path, data):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    Image.new("RGB", (60, 40)).save(tmp_path / "1.jpg", exif=exif)

    def read(width, height):
        image = {"id": 1, "file_name": "1.jpg", "width": width, "height": height}
        coco = {"categories": [], "images": [image], "annotations": []}
        (tmp_path / "annotations.json").write_text(json.dumps(coco), "utf-8-sig")
        return data.CocoImages(tmp_path, held_out=data.is_held_out(image))[0][0]

    assert read(40, 60).shape == (3, 60, 40)
    with pytest.raises(ValueError, match=r"size \(40, 60\), not \(60, 40\)"):
        read(60, 40)
