"""The report and `why` say what the workers wait for, and where compression had no effect."""

import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.protocol.run_files import EVENTS
from fedcore.reporting.write_report import rebuild, write_report


def idle(cause, **fields):
    return {"idle": {"percent": 83, "cause": cause, "cause_percent": 60, **fields}}


@pytest.mark.parametrize(
    ("measurements", "words"),
    [
        (idle("link", could_compress=True), "set transport.compression to true"),
        (idle("link", worker="worker-0"), "slow or lossy link, most of all at worker-0"),
        (idle("coordinator_disk", could_compress=True), "raise the throughput of its gp3 volume"),
        (idle("evaluation"), "with 60%, was evaluation. to shorten it, raise evaluation.every"),
        (idle("worker_disk"), "on a faster disk"),
        (idle("slow_worker", worker="worker-0"), "slower workers, above all for worker-0"),
        (idle("lost_worker"), "find out why they stop"),
        (idle("aggregation"), "give the coordinator more cpu"),
        ({"uncompressed": ["flower"]}, "downloads were not compressed"),
        ({"uncompressed": ["sampling"]}, "downloads were compressed only for"),
        ({"uncompressed": ["simulation"]}, "uploads were not compressed"),
        ({"uncompressed": ["worker"]}, "some uploads were not compressed"),
        ({"outweighed": ["worker-0"]}, "may have rounded away the updates of worker-0"),
        ({}, ""),
    ],
)
def test_the_report_and_why_describe_the_transfers(log, tmp_path, measurements, words):
    log.add(0, "run_started", job="slow", rounds=1, workers=1, required=1)
    counts = {"required": 1, "accepted": 1, "stragglers": 0}
    log.add(60, "round_closed", round=1, outcome="full", duration_s=60, **counts, **measurements)
    log.add(61, "run_finished", phase="Succeeded", reason="Completed", message="", exit_code=0)
    (tmp_path / EVENTS).write_bytes(b"".join(event.to_line() for event in log))

    report = write_report(tmp_path, rebuild(tmp_path)).read_text()
    result = CliRunner().invoke(app, ["why", str(tmp_path)])
    assert result.exit_code == 0, result.output
    why = " ".join(result.output.split())
    for text in (report.lower(), why.lower()):
        assert words in text
        assert ("transport.compression to" in text) == ("transport.compression" in words)
        assert ("not training" in text) == ("idle" in measurements)
