"""Chains of runs, each from the model of the last one, against dp-accounting."""

import json
from itertools import count

import numpy as np
import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

from fedcore.cli.privacy import show_ledger
from fedcore.privacy.client_level.lineage import compute_total_epsilon
from fedcore.privacy.ledger import read_ledger
from fedcore.protocol.lineage import Lineage
from fedcore.reporting.protections import describe_noise
from fedcore.reporting.write_report import read_spec, read_summary
from fedcore.runs.account import for_status
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.model_files import check_published
from fedcore.runs.object_storage.download import download_run
from tests.reference import harness
from tests.reference.jobs import Faults, Scenario
from tests.sums import task

ONLY_THIS_JOB = "epsilon covers only this job"
KEY = "fedcore.privacy"


def private(epsilon=2, delta=1e-5):
    return {"privacy.unit": "client", "privacy.epsilon": epsilon, "privacy.delta": delta}


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs a job in this process, and returns its run directory."""
    monkeypatch.setattr(task, "prepare", lambda _context: None)
    numbers = count()

    def run(spec, start=None, faults=None):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        defaults = {"workers.replicas": 2, "task.entrypoint": "tests.sums.task:Prepares"}
        spec = {"rounds": 3, "quorum.percent": 100, **defaults, **spec}
        if start is not None:
            file = start / "model.safetensors" if start.is_dir() else start
            (folder / "start.safetensors").write_bytes(file.read_bytes())
            spec["task.initialWeights"] = "start.safetensors"
        record = harness.run_job(Scenario(0, spec, faults or Faults()), folder)
        assert record.summary["phase"] == "Succeeded", record.summary["message"]
        return folder / "run"

    return run


def reference(run_dirs, delta=1e-5):
    """Return the epsilon of every round that the ledgers of these runs have charged."""
    accountant = PLDAccountant(value_discretization_interval=1e-3)
    for run_dir in run_dirs:
        first, *others = read_ledger(run_dir / "privacy.ledger")
        event = PoissonSampledDpEvent(first.sampling_rate, GaussianDpEvent(first.noise_multiplier))
        accountant.compose(event, 1 + len(others))
    return pytest.approx(accountant.get_epsilon(delta), abs=2e-3)


def record_of(file):
    with safe_open(file, "numpy") as opened:
        return (opened.metadata() or {}).get(KEY)


def caveats_of(run_dir):
    return " ".join(describe_caveats(read_summary(run_dir)))


@pytest.mark.integration
def test_each_run_shows_the_total_at_its_own_delta(run, capsys):
    sampled = {"simulation.clients": 8, "simulation.clientsPerRound": 2}
    weeks = [
        (private(2, 1e-5), None),
        (private(4, 1e-7) | {"rounds": 5}, Faults(coordinator_crashes={10})),
        (private(1, 1e-4) | sampled, None),
        (private(2, 1e-6) | {"aggregation.serverOptimizer": "fedadam"}, None),
    ]
    chain = []
    for spec, faults in weeks:
        chain.append(run(spec, chain[-1] if chain else None, faults))
        summary = read_summary(chain[-1])
        assert summary.epsilon == reference(chain, spec["privacy.delta"])
        assert (summary.earlier_runs, summary.epsilon_incomplete) == (len(chain) - 1, False)
        check_published(chain[-1] / "model.safetensors", summary)
    assert read_summary(chain[1]).coordinator_restarts == 1
    assert "epsilon" not in caveats_of(chain[0])

    assert summary.job_epsilon == reference(chain[-1:], 1e-6)
    assert f"is {summary.epsilon:.2f} together with 3 earlier runs" in str(for_status(summary))
    assert f"{summary.epsilon:.3g} together with" in describe_noise(read_spec(chain[-1]), summary)
    capsys.readouterr()
    show_ledger(chain[-1] / "privacy.ledger", 1e-3, as_json=True)
    assert json.loads(capsys.readouterr().out)["epsilon"] == reference(chain, 1e-3)


@pytest.mark.integration
def test_a_round_that_was_charged_and_lost_counts(run, monkeypatch):
    open_ledger = harness.curator.Curator.__init__

    def lose_a_round(curator, *arguments):
        open_ledger(curator, *arguments)
        curator.authorize(1, 1)
        curator.charge()
        open_ledger(curator, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(harness.curator.Curator, "__init__", lose_a_round)
        first = run(private())
    assert read_summary(first).rounds_completed == 2
    second = run(private(), first)
    assert read_summary(second).epsilon == reference([first, second])


def test_the_best_model_is_charged_for_the_whole_run(run):
    first = run(private() | {"privacy.revealMetrics": True, "evaluation.metric": "loss"})
    assert read_summary(first).best.round < 3
    second = run(private(), first / "best.safetensors")
    assert read_summary(second).epsilon == reference([first, second])


@pytest.mark.parametrize(
    "middle",
    [
        {},
        {"transport.compression": True},
        {"strategy.entrypoint": "support.momentum_strategy:Momentum"},
    ],
    ids=str,
)
def test_a_run_without_privacy_breaks_the_chain(run, middle):
    plain = run(middle, run(private()))
    assert record_of(plain / "model.safetensors") is None
    assert "epsilon" not in caveats_of(plain)

    third = run(private(), plain, Faults(coordinator_crashes={10}))
    assert read_summary(third).epsilon == reference([third])
    assert ONLY_THIS_JOB in caveats_of(third)

    fourth = run(private(), third)
    assert read_summary(fourth).epsilon == reference([third, fourth])
    assert "whose cost is unknown" in caveats_of(fourth)


def test_a_checkpoint_does_not_pass_for_its_start_file(run):
    second = run(private(), run(private()))
    assert ONLY_THIS_JOB in caveats_of(run(private(), second / "versions/000003.safetensors"))


@pytest.mark.parametrize("record", ["{", '{"runs": 1, "complete": true, "spent": [{}]}'])
def test_an_invalid_record_counts_as_unknown(run, tmp_path, record):
    save_file({"w": np.zeros(3, np.float32)}, tmp_path / "edited", {KEY: record})
    assert ONLY_THIS_JOB in caveats_of(run(private(), tmp_path / "edited"))


def test_a_start_file_in_half_precision_keeps_its_record(run, tmp_path):
    first = run(private())
    metadata = {KEY: record_of(first / "model.safetensors")}
    save_file({"w": np.zeros(3, np.float16)}, tmp_path / "half", metadata)
    second = run(private(), tmp_path / "half")
    assert read_summary(second).epsilon == reference([first, second])


def test_a_copy_from_a_bucket_has_the_record(run, tmp_path, monkeypatch):
    store = harness.new_store()
    monkeypatch.setattr(harness, "new_store", lambda: store)
    monkeypatch.setattr("fedcore.runs.object_storage.bucket.open_store", lambda *_: store)
    model = run(private() | {"coordinator.checkpoint.url": "s3://bucket/run"}) / "model.safetensors"
    (tmp_path / "copy").mkdir()
    download_run("s3://bucket/run", tmp_path / "copy", models=True)
    assert record_of(model)
    assert (tmp_path / "copy/model.safetensors").read_bytes() == model.read_bytes()


def test_an_edited_record_is_noticed(run):
    run_dir = run(private())
    model = run_dir / "model.safetensors"
    assert load_file(model).keys() == {"w"}
    model.write_bytes(model.read_bytes().replace(b'rounds\\":3', b'rounds\\":1'))
    with pytest.raises(ValueError, match="edited"):
        check_published(model, read_summary(run_dir))


@pytest.mark.parametrize("rate", [1, 0.5])
def test_a_very_costly_lineage_gets_a_finite_bound(rate):
    def total(rounds):
        return compute_total_epsilon(
            Lineage.empty(complete=True).with_run(rate, 1, rounds), [], 1e-5
        )

    assert total(50) < total(500) < total(10**8) < float("inf")
