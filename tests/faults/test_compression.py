"""Compression, in real processes."""

import pytest


@pytest.mark.long
def test_steps_are_a_quarter_of_the_bytes_and_who_has_missed_one_gets_the_same_version(runs):
    fields = {
        "spec.transport.compression": "true",
        "spec.task.parameters.values": 500_000,
        "spec.aggregation.serverOptimizer": "fedadam",
    }
    calm = runs.run(fields, run_dir=runs.folder / "calm")
    assert calm.exit_code == 0, calm.stderr
    assert calm.summary["bytes"]["sent"] == pytest.approx(3 * 2_000_000 * (1 + 4 / 4), rel=0.01), (
        "one version and four steps for each"
    )
    assert runs.run(fields, "--kill", "worker-1@2", "--kill", "coordinator@3").model == calm.model
