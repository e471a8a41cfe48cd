"""A worker that pulls the other way is shown in the report, and clipping limits what it does to the
model.
"""

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.report_page import report_page
from fedcore.reporting.run_history import RunHistoryBuilder
from fedcore.runs.event_reader import read_events
from fedcore.runs.summary import RunSummary

pytestmark = pytest.mark.slow

ODD = {"spec.task.entrypoint": "drift_task:Contrary", "spec.rounds": 2}


def compared(done):
    assert done.exit_code == 0, done.stderr
    builder = RunHistoryBuilder()
    for event in read_events(done.run_dir / EVENTS):
        builder.feed(event)
    sections = report_page(RunSummary.from_json(done.summary), builder.history(), {}).sections
    (table,) = (
        table
        for section in sections
        for table in section.tables
        if table.title == "Updates compared"
    )
    return table


@pytest.mark.long
def test_the_report_shows_the_group_of_who_pulls_the_other_way(runs):
    masked = {"spec.security.secureAggregation.mode": "required", "spec.workers.replicas": 34}
    done = runs.run(
        ODD
        | masked
        | {"spec.aggregation.compareUpdates": "true", "spec.quorum.roundTimeoutSeconds": 300},
        limit=600,
    )
    odd = 5 * np.average([-10] + [1] * 16, weights=range(101, 134, 2))
    assert {row[0]: float(row[1]) for row in compared(done).rows} == pytest.approx(
        {"group 0": 5, "group 1": odd}, rel=0.01
    )


def test_the_report_shows_who_pulls_the_other_way(runs):
    done = runs.run(ODD | {"spec.aggregation.compareUpdates": "true"})
    table = compared(done)
    assert tuple(table.rows[0]) == ("worker-1", "50", "50", "-1.00", "-1.00")
    assert [row[1] for row in table.rows[1:]] == ["5", "5"]
    assert len(done.named("update_compared")) == 6


def test_an_update_is_clipped_before_it_is_masked(runs):
    masked = {
        "spec.transport.upload": "fixed64",
        "spec.security.secureAggregation.mode": "required",
    }
    done = runs.run(
        ODD
        | masked
        | {
            "spec.aggregation.clipNorm": 6,
            "spec.aggregation.maxNorm": 6,
            "spec.aggregation.compareUpdates": "true",
        }
    )
    assert done.exit_code == 0, done.stderr
    step = np.average([1, -6 / 5, 1], weights=[100, 101, 102])
    assert load_file(done.run_dir / "model.safetensors")["w"] == pytest.approx(
        [2 * 3 * step, 2 * 4 * step], rel=1e-4
    )
    assert {row[0]: float(row[1]) for row in compared(done).rows} == pytest.approx(
        {"group 0": 5 * step}, rel=0.01
    )
    assert ["update_clipped" in done.log(f"worker-{index}") for index in range(3)] == [
        False,
        True,
        False,
    ]
