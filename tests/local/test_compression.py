"""Jobs whose workers send what they have changed in fewer bits."""

import pytest

from tests.cluster.places import REPOSITORY

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("upload", "share"), [("bfloat16", 0.51), ("int8", 0.27)])
def test_updates_are_smaller_and_train_the_model(runs, upload, share):
    runs.job.write_text((REPOSITORY / "examples/numpy.yaml").read_text())
    done = runs.run("--rounds", "3", "--set", f"spec.transport.upload={upload}")
    assert done.exit_code == 0, done.stderr
    complete = (done.run_dir / "model.safetensors").stat().st_size
    assert {event["bytes"] < share * complete for event in done.events if event["event"] == "update"} == {True}
    assert done.summary["metrics"]["accuracy"] > 0.9
