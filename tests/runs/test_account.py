"""The versions in a coordinator's account of its run."""

from fedcore import __version__
from fedcore.runs.account import for_status
from fedcore.runs.summary import RunSummary


def test_the_last_versions_of_the_workers_are_listed_in_bounded_space():
    stated = ["first/1", "fedcore/0.1.0+h0123456789", "ruby/3.3", "\u00e9\n", "x" * 128]
    summary = RunSummary(worker_versions={version: ["worker-0"] for version in stated})
    account = for_status(summary)
    assert account.coordinator_version == __version__
    assert account.worker_versions == ("0.1.0+h0123456789", "ruby/3.3", "??", "x" * 64)
