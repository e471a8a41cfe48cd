"""A worker fails closed if it is not given the parts of its site."""

import sys

import pytest

from fedcore.cli.process_command import load_worker_extensions
from fedcore.client.errors import WorkerExitError
from fedcore.client.exit_status import ExitReason
from fedcore.client.options import WorkerOptions
from fedcore.protocol.auth.keys import create_site_key, public_text, read_site_key
from fedcore.tasks.context import Context
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.worker.extensions import WorkerExtensions
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from fedcore.worker.worker import WorkerLoop
from fedcore_studies.federation.site.gate.gate import PolicyGate

pytestmark = pytest.mark.studies

PLAIN = {"coordinator": "http://localhost:1", "entrypoint": "a:b"}


def with_policy(folder):
    return WorkerOptions(**PLAIN, policy=folder / "site.yaml", job="study", state_dir=folder)


def with_site_key(folder):
    key = folder / "site.key"
    create_site_key(key)
    public = public_text(read_site_key(key))
    return WorkerOptions(**PLAIN, site="clinic", site_key=key, coordinator_key=public, index=0)


@pytest.mark.parametrize("make_options", [with_policy, with_site_key])
@pytest.mark.parametrize("extensions", [None, WorkerExtensions(write_comparison=print)])
def test_a_sites_worker_refuses_to_start_without_the_sites_parts(
    tmp_path, make_options, extensions
):
    options = make_options(tmp_path)
    with pytest.raises(WorkerExitError, match="without the parts of a site") as raised:
        WorkerLoop(options, SignalHandler(0), ReadinessFile(None), extensions=extensions)
    assert raised.value.status.reason is ExitReason.INVALID


@pytest.mark.parametrize("make_options", [with_policy, with_site_key])
def test_the_command_passes_the_sites_parts(tmp_path, make_options):
    options = make_options(tmp_path)
    assert load_worker_extensions(options).site_parts_for(options).create_policy_gate is PolicyGate


def test_the_late_download_is_imported_before_the_code_of_the_job(tmp_path, monkeypatch):
    download = "fedcore_studies.federation.site.gate.download"
    monkeypatch.delitem(sys.modules, download, raising=False)
    load_worker_extensions(with_site_key(tmp_path).model_copy(update={"finish_only": True}))
    assert download in sys.modules


def test_rows_with_a_person_column_are_independent_only_if_the_site_says_so():
    options = WorkerOptions(**PLAIN)
    context = Context(0, 1, 0)
    rules = DatasetRules(person="id")
    assert options.has_independent_rows(context)
    assert options.with_dataset(DatasetRules()).has_independent_rows(context)
    assert not options.with_dataset(rules).has_independent_rows(context)
    assert not options.with_dataset(rules, lambda _: False).has_independent_rows(context)
    assert options.with_dataset(rules, lambda _: True).model_copy().has_independent_rows(context)
