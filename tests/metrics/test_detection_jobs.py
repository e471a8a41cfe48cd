"""The mean average precision of 80 classes gets through real jobs, with and without masks."""

import json
import pickle

import pytest

from fedcore.reporting.class_tables import class_tables
from fedcore.runs.summary import RunSummary
from support.detections import DetectionFederation, draw_federation, evaluate_with_pycocotools
from support.programs import program
from support.runs import JOB, Runs

pytestmark = pytest.mark.long
TASK = """
import pickle

import numpy as np

from fedcore.metrics import mean_average_precision
from fedcore.tasks import Evaluated, Trained


class Task:
    def __init__(self, context):
        content = (context.data_dir / "boxes.pickle").read_bytes()
        self.labels, self.truths, self.detections = pickle.loads(content)

    def initial_weights(self, seed):
        return {"w": np.zeros(2, np.float32)}

    def samples(self):
        return 100

    def train(self, weights, work):
        return Trained({"w": weights["w"] + 1}, 100)

    def eval_samples(self):
        return len(self.truths)

    def evaluate(self, weights):
        statistic = mean_average_precision(self.truths, self.detections, labels=self.labels)
        return Evaluated(len(self.truths), {"map": statistic})
"""
SPEC = {"rounds": 1, "task": {"entrypoint": "task:Task"}, "quorum": {"percent": 100}}


@pytest.fixture(scope="module")
def exact(tmp_path_factory):
    """The files of three sites, and pycocotools' result."""
    labels, sites = draw_federation(9, well_filled=True)
    assert len(labels) == 80
    files = [tmp_path_factory.mktemp("site") / "boxes.pickle" for _ in range(3)]
    for file, site in zip(files, sites[1:], strict=True):
        file.write_bytes(pickle.dumps((labels, *site)))
    return files, evaluate_with_pycocotools(DetectionFederation(labels, sites[1:]).pooled, labels)


@pytest.mark.parametrize("mode", ["off", "required"])
def test_a_local_job_reports_and_shows_all_classes(tmp_path, exact, mode):
    files, coco = exact
    (tmp_path / "task.py").write_text(TASK)
    for index, file in enumerate(files):
        (tmp_path / f"site-{index}").symlink_to(file.parent)
    security = {"secureAggregation": {"mode": mode}}
    spec = SPEC | {"workers": {"replicas": 3}, "security": security}
    runs = Runs(tmp_path, job=JOB | {"spec": spec})
    try:
        ended = runs.run({}, "--data=site-{index}")
    finally:
        runs.kill()
    assert ended.exit_code == 0, ended.stderr
    assert ended.summary["metrics"]["map"] == pytest.approx(coco.map, abs=0.005)
    assert ended.summary["best"]["metrics"]["map"] == ended.summary["metrics"]["map"]

    [table] = class_tables(RunSummary.model_validate(ended.summary))
    *classes, mean = [dict(zip(table.head, row, strict=True)) for row in table.rows]
    assert len(classes) == 80
    assert float(mean["AP50"]) == pytest.approx(coco.ap50, abs=0.005)
    assert float(mean["at least"]) < coco.map < float(mean["at most"])


@pytest.mark.studies
@pytest.mark.linux
def test_sandboxed_sites_send_it_masked_through_a_hub(tmp_path, exact):
    from fedcore_studies.federation.site.joining import add_dataset
    from support.federation import WarmFederation
    from support.local_federation import write_project

    program("bwrap")
    files, coco = exact
    federation = WarmFederation(tmp_path, ("a", "b", "c"))
    for site, file in zip(federation.sites, files, strict=True):
        add_dataset(tmp_path / site / "site.yaml", "default", file.parent, {"minCount": 5}, {})
    study = {"purpose": "Find objects.", "contact": "Study office", "metrics": ["map"]}
    job = federation.add_job(
        write_project(tmp_path / "boxes", SPEC | {"study": study}, {"task.py": TASK})
    )
    try:
        federation.start_all()
        federation.approve_at(federation.sites, job)
        assert federation.wait_for_end(job) == "Succeeded"
    finally:
        federation.close()

    [file] = tmp_path.glob("hub/**/summary.json")
    summary = json.loads(file.read_text())
    assert "map" in summary["metrics_pooled"]
    assert abs(summary["metrics"]["map"] - coco.map) <= summary["metrics_resolution"]["map"]
    assert len(summary["metrics_by_class"]["map"]) == 80
