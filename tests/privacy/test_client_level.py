"""Client-level differential privacy.

The random jobs check whole runs against the reference model.
"""

import asyncio
import json
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

from fedcore.aggregation.exact_mean import Workspace
from fedcore.aggregation.tensors.errors import InvalidResultError, UpdateRefusedError
from fedcore.aggregation.tensors.model_file import (
    BaseVersion,
    PartialSumFile,
    UpdateFile,
    memory_reader,
)
from fedcore.aggregation.tensors.update import trained_chunks
from fedcore.aggregation.tensors.validation import check_file
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.coordinator.assembly import build_engine, choose_scheme
from fedcore.engine import inputs_and_effects as msg
from fedcore.engine.saved_state import EngineState
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.client_level import curator as module
from fedcore.privacy.client_level.clipped_sum import ClippedSum
from fedcore.privacy.client_level.curator import Curator, NoisyMean
from fedcore.privacy.ledger import read_ledger
from fedcore.privacy.noise import add_noise
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.messages import PROTOCOL, Hello, UpdateReport
from fedcore.spec import Spec
from fedcore.worker.trial import try_task
from tests.reference import harness
from tests.reference.compare import run
from tests.reference.jobs import Faults, Scenario, expand

PRIVATE = {"privacy.unit": "client", "privacy.epsilon": 0.5}


def make_spec(rounds=3, **parts):
    privacy = {"unit": "client", "epsilon": 0.5, "clip": 2.0}
    return Spec.model_validate(
        {
            "task": {"entrypoint": "a:b"},
            "rounds": rounds,
            "workers": {"replicas": 1},
            "privacy": privacy,
            **parts,
        }
    )


def stored(body):
    return check_file(memory_reader(body), len(body), any_values=True), memory_reader(body)


def base_of(weights, roles=None):
    return BaseVersion(*stored(WeightsFile.encode(weights, roles).body))


def update_of(weights, samples=1):
    return UpdateFile(*stored(WeightsFile.encode(weights).body), "worker", samples, 0)


def spend(curator, number, base=None, divisor=1):
    curator.authorize(number, divisor)
    mean = NoisyMean(base or base_of({"w": np.zeros(1)}), curator, Workspace().create_store())
    return np.concatenate([piece.raw.view(np.float64) for piece in mean.pieces()])


def run_job(options, traits=""):
    parameters = {"traits": traits, "odd": ""}
    return run(Scenario(0, expand(PRIVATE | options) | {"task.parameters": parameters}, Faults()))[
        0
    ]


@pytest.mark.parametrize("size", [1e-3, 3.0, 6e4, 1e200, np.inf, np.nan])
def test_one_client_moves_the_sum_by_at_most_the_clip_over_all_tensors(size):
    zero = {
        "half": np.zeros(5, np.float16),
        "single": np.zeros(70_000, np.float32),
        "double": np.zeros(3),
        "frozen": np.zeros(2, np.int64),
    }
    with np.errstate(over="ignore"):
        update = {
            name: np.full_like(tensor, 10**9 if name == "frozen" else size)
            for name, tensor in zero.items()
        }
    base = base_of(zero, {"frozen": "constant"})
    total = ClippedSum(base, 2.0)
    total.add(update_of(update, samples=1000))
    chunks = [total.values(*chunk) for chunk in trained_chunks(base.layout)]
    norm = np.linalg.norm(np.concatenate(chunks))
    assert norm <= 2.0
    assert norm == pytest.approx(
        min(size * np.sqrt(70_008), 2.0) if size < 1e100 else 0.0, rel=1e-5
    )


def test_sums_of_several_processes_equal_one_sum_and_have_one_size():
    generator = np.random.default_rng(0)
    base, *updates = (
        {"a": generator.normal(size=9), "b": generator.normal(size=4).astype(np.float32)}
        for _ in range(6)
    )
    whole, merged, sizes = ClippedSum(base_of(base), 1.0), ClippedSum(base_of(base), 1.0), set()
    whole.add(*map(update_of, updates))
    for part in (updates[3:], [], updates[:3]):
        own = ClippedSum(base_of(base), 1.0)
        own.add(*map(update_of, part))
        merged.add(PartialSumFile(*stored(own.encode()), "worker", 1, 0))
        sizes.add(len(own.encode()))
    assert (bytes(merged.encode()), len(sizes)) == (bytes(whole.encode()), 1)
    with pytest.raises(UpdateRefusedError, match="not a sum of clipped deltas"):
        merged.add(PartialSumFile(*stored(WeightsFile.encode(base).body), "worker", 1, 0))


@pytest.mark.parametrize(
    ("traits", "problem"),
    [("buffers", "is a buffer or statistic"), ("dtypes", "'bytes', which has the dtype U8")],
)
def test_a_model_with_statistics_or_integers_is_refused_before_any_training(traits, problem):
    record = run_job({}, traits)
    assert (record.summary["reason"], record.trainings, record.ledger) == (
        "NonRetryableExit",
        {},
        [],
    )
    assert problem in record.summary["message"]


def test_a_round_without_clients_is_charged_and_has_noise_of_the_charged_size(
    tmp_path, monkeypatch
):
    source = np.random.default_rng(0).bytes
    monkeypatch.setattr(
        module, "add_noise", lambda *args, **options: add_noise(*args, **options, source=source)
    )
    noise = spend(
        Curator(make_spec(), tmp_path / "ledger", "job", "run", 0),
        1,
        base_of({"w": np.zeros(200_000)}),
        divisor=50,
    )
    [charge] = read_ledger(tmp_path / "ledger")
    scaled = noise / (charge.noise_multiplier * 2.0 / 50)
    assert 0.995 < scaled.std() < 1.006
    assert stats.kstest(scaled, "norm").pvalue > 0.01


def test_the_noise_is_secret(tmp_path):
    first, second = (
        spend(
            Curator(make_spec(), tmp_path / name, "job", "run", 0), 1, base_of({"w": np.zeros(9)})
        )
        for name in "ab"
    )
    assert (first != second).any()


def test_noise_that_overflows_a_tensor_fails_the_round(tmp_path):
    curator = Curator(
        make_spec(privacy={"unit": "client", "epsilon": 0.5, "clip": 1e6}),
        tmp_path / "ledger",
        "job",
        "run",
        0,
    )
    with pytest.raises(InvalidResultError, match="noise is too large for tensor 'w'"):
        spend(curator, 1, base_of({"w": np.zeros(100, np.float16)}))


@pytest.mark.integration
def test_clients_are_sampled_independently_and_anew_after_a_restart(tmp_path, monkeypatch):
    spec = make_spec(simulation={"clients": 100, "clientsPerRound": 20})
    first, second = (Curator(spec, tmp_path / "ledger", "job", "run", 0) for _ in range(2))
    assert first.sample(1) == first.sample(1) != second.sample(1)
    monkeypatch.setattr(module, "secure_bytes", bytes)
    curator = Curator(spec, tmp_path / "ledger", "job", "run", 0)
    samples = [curator.sample(number) for number in range(2000)]
    sizes = np.array([len(sample) for sample in samples])
    # Binomial, not of a fixed size.
    assert (sizes.mean(), sizes.var()) == (pytest.approx(20, abs=0.3), pytest.approx(16, abs=1.5))
    assert stats.chisquare(np.bincount(np.concatenate(samples))).pvalue > 0.01


def test_no_noise_is_drawn_without_a_durable_charge(tmp_path, monkeypatch):
    curator = Curator(make_spec(), tmp_path / "ledger", "job", "run", 0)
    monkeypatch.setattr(module, "add_noise", None)
    (tmp_path / "ledger").write_text("damaged\n")
    with pytest.raises(AccountingError, match="is damaged"):
        spend(curator, 1)


def test_a_repeated_round_is_charged_again_and_more_rounds_do_not_raise_the_budget(tmp_path):
    path = tmp_path / "ledger"
    for rounds, version in [(3, 0), (3, 0), (50, 1)]:
        curator = Curator(make_spec(rounds), path, "job", "run", version)
        spend(curator, version + 1)
    charges = read_ledger(path)
    assert ([one.round for one in charges], len({one.noise_multiplier for one in charges})) == (
        [1, 1, 2],
        1,
    )
    assert 0.495 < curator.spent.job == compute_epsilon(charges, 1e-5) <= 0.5
    with pytest.raises(AccountingError, match="not covered"):
        spend(curator, 3)


def test_a_run_whose_ledger_is_lost_does_not_resume(tmp_path):
    with pytest.raises(AccountingError, match="has 0 of the run's 2 rounds"):
        Curator(make_spec(), tmp_path / "ledger", "job", "run", 2)


def test_a_crash_between_noise_and_checkpoint_costs_a_round(monkeypatch):
    charge, crashes = Curator.charge, iter([False, True, False])

    def charge_and_crash(curator):
        charged = charge(curator)
        if next(crashes):
            harness._owner.get().crash.set()
            raise asyncio.CancelledError
        return charged

    monkeypatch.setattr(Curator, "charge", charge_and_crash)
    record = run_job({})
    assert {number for _, number in record.trainings} == {1, 2}
    assert [one.round for one in record.ledger] == [1, 2, 2]
    assert [record.summary[key] for key in ("phase", "reason", "rounds_completed")] == [
        "Succeeded",
        "PrivacyBudgetSpent",
        2,
    ]
    assert record.summary["epsilon"] == compute_epsilon(record.ledger, 1e-5)
    assert len(record.finished) == 4


def test_a_sum_that_was_ordered_before_a_restart_does_not_count(tmp_path):
    spec = make_spec(simulation={"clients": 100, "clientsPerRound": 20})
    scheme = choose_scheme(spec)
    scheme.open_ledger(tmp_path / "ledger", "job", "run", 0)
    engine = build_engine(
        spec, "run", 0.0, saved=EngineState(version=0, base="base"), scheme=scheme
    )
    engine.start(0.0)
    engine.handle(
        msg.RegisterWorker(
            1,
            Hello(protocol=PROTOCOL, name="worker-0", index=0, instance="a", samples=5),
            "session",
        ),
        0.0,
    )

    def submit():
        effects = engine.handle(
            msg.SubmitUpdate.from_report(
                "session", 2, 1, UpdateReport(base="base", upload="sum", samples=9, clients=3)
            ),
            0.0,
        )
        return next(effect.reply.result for effect in effects if isinstance(effect, msg.Answer))

    assert submit() == "stale"
    engine.handle(msg.RequestOrder("session", 3, 1.0), 0.0)
    assert submit() == "accepted"


@pytest.mark.integration
def test_only_times_and_the_model_depend_on_the_sample(monkeypatch):
    def published(sample):
        monkeypatch.setattr(Curator, "sample", lambda _curator, _round: sample)
        record = run_job(
            {
                "simulation.clients": 9,
                "simulation.clientsPerRound": 4,
                "workers.replicas": 1,
                "privacy.revealMetrics": True,
            }
        )
        assert {client for client, _ in record.trainings} == set(sample)
        assert {one["train_s"] for one in record.events if one["event"] == "update"} == {None}
        follows_from_time_or_model = {
            "time",
            "opened_at",
            "run_id",
            "run_dir",
            "base",
            "metrics",
            "best",
            "best_version",
        }
        shown = [*record.events, record.summary]
        return json.dumps(
            [
                {
                    key: one[key]
                    for key in one
                    if key not in follows_from_time_or_model and key[-2:] != "_s"
                }
                for one in shown
            ]
        )

    assert published([]) == published([0, 1, 2, 3, 5, 7, 8])


@pytest.mark.integration
def test_a_trial_reports_a_tensor_that_cannot_be_protected(capfd):
    task = {
        "entrypoint": "tests.reference.task:AwkwardTask",
        "parameters": {"traits": "buffers", "odd": ""},
    }
    assert not try_task(make_spec(task=task), Path(__file__).parents[2], None)
    assert (
        "error: client-level differential privacy cannot protect tensor" in capfd.readouterr().err
    )


@pytest.mark.integration
def test_epsilon_is_that_of_dp_accounting_for_the_sampling_rate_across_restarts(tmp_path):
    import dp_accounting

    spec = make_spec(4, simulation={"clients": 100, "clientsPerRound": 20})
    accountant = dp_accounting.pld.PLDAccountant()
    for version in (0, 1, 1, 2):  # the second round is repeated
        curator = Curator(spec, tmp_path / "ledger", "job", "run", version)
        curator.authorize(version + 1, 20)
        noise = dp_accounting.GaussianDpEvent(curator.charge()[0])
        accountant.compose(dp_accounting.PoissonSampledDpEvent(0.2, noise))
        assert curator.spent.job == pytest.approx(accountant.get_epsilon(1e-5), abs=1e-3)


@pytest.mark.parametrize("options", [{}, {"simulation.clients": 9}], ids=["workers", "simulated"])
def test_no_output_has_norms_shares_or_results_by_client(options):
    record = run_job(options | {"privacy.revealMetrics": True})
    assert record.summary["metrics"]
    assert record.summary["noise_multiplier"] >= 0.5
    assert not {"participation", "goodput", "client_metrics"} & record.summary.keys()
    assert not any(event.get("norm") or event.get("by_client") for event in record.events)
