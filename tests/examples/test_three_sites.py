"""Every template whose updates can be added works with three sites, and so with secure aggregation,
without any other change.
"""

import json
import sys

import pytest
import yaml

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.cli.init import init
from fedcore.privacy.secure_aggregation.encoding import UploadFormat
from fedcore.protocol.messages import FixedPointEncoding
from support import warm
from tests.examples.conftest import TEMPLATES

pytestmark = pytest.mark.long

JOBS = {
    path.parent.name: yaml.safe_load(path.read_text())["spec"]
    for path in sorted(folder / "job.yaml" for folder in TEMPLATES.values())
}
ADDITIVE = [
    name
    for name, spec in JOBS.items()
    if name != "lora" and "workersPerRound" not in spec.get("quorum", {})
]
"""A job that samples its workers needs more sites than three. test_lora.py has those of lora."""


def run(folder, name, change):
    command = [
        sys.executable,
        "-m",
        "fedcore.cli.main",
        "run",
        "project/job.yaml",
        "--run-dir",
        name,
        "--no-report",
        "--set",
        change,
    ]
    done = warm.run(command, cwd=folder, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stdout + done.stderr
    return (folder / name / "model.safetensors").read_bytes()


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.examples] * (name != "statistics"))
        for name in ADDITIVE
    ],
)
def test_a_template_succeeds_and_a_small_model_has_the_bytes_of_the_plain_job(tmp_path, name):
    assert init("project", tmp_path, name) == 0
    sites = [{"name": f"site-{index}", "indexes": str(index)} for index in range(3)]
    secure = run(tmp_path, "secure", f"spec.workers.sites={json.dumps(sites)}")
    assert (tmp_path / "secure" / "masked-sum" / "words").exists()
    assert "tensors_imprecise" not in json.loads((tmp_path / "secure" / "summary.json").read_text())
    scaled = UploadFormat(WeightsFile(bytearray(secure)).layout, FixedPointEncoding()).scales
    print(f"{name}: {len(secure)} bytes, {scaled} scaled tensors")
    if not scaled:
        assert secure == run(tmp_path, "plain", "spec.quorum.percent=100")
