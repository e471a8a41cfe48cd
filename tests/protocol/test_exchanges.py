"""A message cannot change its meaning without a new protocol version."""

import shutil
from pathlib import Path

import pytest

from fedcore.protocol import messages
from fedcore.protocol.weighting import UpdateWeighting
from fedcore.version import build_version
from support.golden import ProtocolChangedError
from tests.protocol.exchanges import files
from tests.protocol.exchanges.transcript import JOBS
from tests.reference.compare import run
from tests.reference.jobs import BASE, Faults, Scenario

REPOSITORY = Path(__file__).parents[2]


@pytest.mark.parametrize("job", JOBS)
def test_a_job_exchanges_what_is_stored(job):
    files.check(job)


@pytest.mark.integration
def test_another_weight_of_partial_work_is_recorded_only_with_a_new_version(tmp_path, monkeypatch):
    file = Path(shutil.copy(files.FILE, tmp_path))
    monkeypatch.setattr(files, "JOBS", ["balanced"])
    monkeypatch.setattr(UpdateWeighting, "weight", lambda _, report: report.samples)
    with pytest.raises(ProtocolChangedError, match="raise PROTOCOL"):
        files.check("balanced", file)
    with pytest.raises(ProtocolChangedError, match="raise PROTOCOL"):
        files.record(file)

    for module in "protocol.messages", "engine.membership", "worker.session":
        monkeypatch.setattr(f"fedcore.{module}.PROTOCOL", "next")
    files.record(file)
    files.check("balanced", file)


def test_the_ruby_worker_and_the_specification_have_this_version():
    version = f'"{messages.PROTOCOL}"'
    assert f'"protocol" => {version}' in (REPOSITORY / "examples/ruby/worker.rb").read_text()
    assert f"`protocol` (`{version}`)" in (REPOSITORY / "docs/reference/protocol.md").read_text()


def test_a_run_records_the_version_of_each_worker():
    spec = BASE | {"rounds": 1, "task.entrypoint": "tests.protocol.exchanges.task:PlainTask"}
    record, _ = run(Scenario(0, spec, Faults()))
    workers = [f"worker-{index}" for index in range(4)]
    assert record.summary["worker_versions"] == {f"fedcore/{build_version()}": workers}
