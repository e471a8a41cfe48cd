"""What a private worker trains and tells, whatever its coordinator asks."""

from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from types import SimpleNamespace

import numpy as np
import pytest

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.activity import Activity
from fedcore.client.errors import WorkerExitError
from fedcore.client.options import WorkerOptions
from fedcore.privacy.accounting import compute_epsilon
from fedcore.privacy.budget import open_budget
from fedcore.privacy.ledger import read_ledger
from fedcore.privacy.task_runner import PrivateTaskRunner, budget_options, runner_class
from fedcore.protocol.messages import Base, MetricBounds, Order, PrivacyPlan, Welcome
from fedcore.tasks import Context, Trained
from fedcore.tasks.mnist import numpy_task
from fedcore.worker import trial
from fedcore.worker.errors import TrialFailedError

PLAN = PrivacyPlan(epsilon=0.5, delta=1e-5, clip=1, rounds=4, epochs=1)
WITH_METRICS = PLAN.model_copy(update={"metrics": (MetricBounds(name="accuracy", min=0, max=1),)})
BY_PATIENT = PLAN.model_copy(update={"unit": "patient"})


def options(**more):
    return WorkerOptions(coordinator="http://localhost", entrypoint="a:b", **more)


def welcome(run="a", plan=PLAN):
    return Welcome(
        session="",
        run_id=run,
        index=0,
        replicas=1,
        seed=0,
        heartbeat_seconds=5,
        parameters={"images": "137", "partition": "iid"},
        privacy=plan,
    )


@pytest.mark.integration
@pytest.mark.parametrize("ceiling", [None, 8])
def test_the_budget_lasts_for_the_plan_and_a_new_run_does_not_renew_it(tmp_path, ceiling):
    given = options(
        state_dir=tmp_path,
        job="study",
        epsilon_ceiling=ceiling,
        privacy_ledger=ceiling and tmp_path / "ledger",
    )
    budget = open_budget(budget_options(given), welcome(), 100, 10)
    assert [len(budget.charge(1, epochs=1000) or ()) for _ in range(5)] == [10, 10, 10, 10, 0]
    assert 0.495 < budget.epsilon <= 0.5
    assert open_budget(budget_options(given), welcome("b"), 100, 10).charge(1, 1) is None


def test_jobs_at_once_fill_the_ceiling_and_do_not_pass_it(tmp_path):
    shared = options(privacy_ledger=tmp_path / "ledger", epsilon_ceiling=0.7)
    budgets = [open_budget(budget_options(shared), welcome(run), 100, 10) for run in "abcdef"]
    with ThreadPoolExecutor(len(budgets)) as threads:
        trained = list(
            threads.map(
                lambda budget: sum(budget.charge(number, 1) is not None for number in range(1, 5)),
                budgets,
            )
        )
    charges = read_ledger(tmp_path / "ledger")
    assert [sum(one.run == run for one in charges) for run in "abcdef"] == trained
    assert compute_epsilon(charges, 1e-5) <= 0.7 < compute_epsilon([*charges, charges[0]], 1e-5)


@pytest.mark.integration
def test_a_large_delta_of_the_job_does_not_stretch_the_ceiling(tmp_path):
    plan = PLAN.model_copy(update={"delta": 0.01, "rounds": 1, "epsilon": 0.2})
    assert (
        open_budget(
            budget_options(options(privacy_ledger=tmp_path / "ledger", epsilon_ceiling=0.2)),
            welcome(plan=plan),
            100,
            10,
        ).charge(1, 1)
        is None
    )


@pytest.mark.parametrize(
    ("given", "plan", "batch_size", "said"),
    [
        (
            {"privacy_ledger": "ledger", "epsilon_ceiling": 3},
            None,
            0,
            "this worker trains only with differential privacy",
        ),
        ({}, None, 10, "this task trains only with differential privacy"),
        ({}, PLAN, 0, "its task adds no noise"),
        ({}, PLAN, 10, "a restart would forget"),
    ],
)
def test_privacy_is_never_dropped_in_silence(tmp_path, given, plan, batch_size, said):
    task = SimpleNamespace(samples=lambda: 100, private_batch_size=lambda: batch_size)
    with pytest.raises(WorkerExitError, match=said) as raised:
        runner_class(welcome(plan=plan))(
            lambda _: task, welcome(plan=plan), options(**given), tmp_path
        )
    assert raised.value.status.exit_code == 2


def test_the_plan_tells_no_more_of_the_count_than_the_site_does(tmp_path):
    budget = open_budget(
        budget_options(options(state_dir=tmp_path)),
        welcome(),
        137,
        10,
        lambda samples: round(samples, -2),
    )
    assert budget.charge(1, 1).sampling_rate == 0.1


def test_loss_metrics_and_the_exact_count_stay_with_the_worker(tmp_path):
    runner = PrivateTaskRunner(numpy_task, welcome(), options(state_dir=tmp_path), tmp_path)
    file, first = runner.initialize(Order(kind="init"))
    trained = runner.train(Order(kind="train", round=1, evaluate=True), file, Activity(1))
    for report in (first, trained, runner.evaluate(Order(kind="evaluate"), file)):
        assert (report.samples, report.train_loss, report.metrics, report.eval_samples) == (
            130,
            None,
            {},
            0,
        )


@pytest.mark.integration
@pytest.mark.parametrize("ceiling", [None, 8])
@pytest.mark.parametrize(
    ("slots", "rounds"), [(1, 1), (4, 4)], ids=["more slots than planned", "as planned"]
)
def test_the_slots_of_a_site_share_one_budget(tmp_path, ceiling, slots, rounds):
    given = options(
        state_dir=tmp_path,
        job="study",
        epsilon_ceiling=ceiling,
        privacy_ledger=ceiling and tmp_path / "all.ledger",
    )
    given = given.model_copy(update={"site": "hospital", "privacy_slots": slots})
    budgets = [
        open_budget(budget_options(given.model_copy(update={"index": index})), welcome(), 100, 10)
        for index in range(4)
    ]
    charged = [
        [budget.charge(number, 1) is not None for budget in budgets] for number in range(1, 6)
    ]
    assert charged == [[True] * 4] * rounds + [[False] * 4] * (5 - rounds)
    (ledger,) = tmp_path.glob("*.ledger")
    assert 0.495 < compute_epsilon(read_ledger(ledger), 1e-5) <= 0.5


class Visits:
    """One patient with 300 rows, and 24 with one.

    The 20,004 validation rows belong to 5,001 patients.
    """

    def __init__(self, _context):
        pass

    def samples(self):
        return 324

    def patients(self):
        return ["frequent"] * 300 + [f"p{number}" for number in range(24)]

    def private_batch_size(self):
        return 5

    def initial_weights(self, _seed):
        return {"rate": np.zeros(1)}

    def train(self, weights, work):
        for _ in work.private:
            work.private.noisy_mean(np.zeros(1))
        return Trained({"rate": np.array([work.private.sampling_rate])}, 324)

    def eval_samples(self):
        return 20_004

    def eval_patients(self):
        return np.arange(20_004) // 4

    def evaluate_records(self, _weights):
        return {"accuracy": np.arange(20_004) % 4 > 0, "age": np.full(20_004, 71)}


def evaluate(runner, version, model="m"):
    order = Order(
        kind="evaluate", round=version, base=Base(id=model, version=version, href="", bytes=0)
    )
    return runner.evaluate(order, WeightsFile.encode({"rate": np.zeros(1)}))


def train(runner, number):
    file = WeightsFile.encode({"rate": np.zeros(1)})
    return runner.train(Order(kind="train", round=number), file, Activity(number)), file.tensors()[
        "rate"
    ][0]


@pytest.mark.integration
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("batches", [0, 5])
def test_an_update_without_any_noisy_step_is_not_sent(tmp_path, batches, in_place):
    class Forgetful(Visits):
        def train(self, weights, work):
            list(islice(work.private, batches))
            rate = np.add(
                weights["rate"], work.round - 1, out=weights["rate"] if in_place else None
            )
            return Trained({"rate": rate}, 324)

    runner = PrivateTaskRunner(Forgetful, welcome(), options(state_dir=tmp_path), tmp_path)
    assert train(runner, 1)[1] == 0, "an unchanged model reveals nothing"
    with pytest.raises(
        WorkerExitError, match=r"changed the model without calling work\.private\.noisy_mean"
    ) as raised:
        train(runner, 2)
    assert raised.value.status.exit_code == 2


@pytest.mark.integration
def test_with_the_patient_as_the_unit_no_count_of_rows_leaves_the_worker(tmp_path):
    plan = WITH_METRICS.model_copy(update={"unit": "patient"})
    runner = PrivateTaskRunner(Visits, welcome(plan=plan), options(state_dir=tmp_path), tmp_path)
    report, rate = train(runner, 1)
    assert (runner.abilities.samples, runner.abilities.eval_samples, report.samples, rate) == (
        25,
        5000,
        25,
        0.2,
    )
    assert evaluate(runner, 1).eval_samples == 5000


@pytest.mark.parametrize(
    ("plan", "more", "said"),
    [
        (BY_PATIENT, {}, r"pass patients= to PrivateTorchTask, or add patients\(\)"),
        (BY_PATIENT, {"patients": lambda: [1, 2]}, "one ID for each record"),
        (WITH_METRICS, {"eval_samples": lambda: 5, "evaluate": None}, r"add evaluate_records\(\)"),
        (
            WITH_METRICS,
            {
                "eval_samples": lambda: 5,
                "evaluate_records": dict,
                "fedcore_record_metrics": ["loss"],
            },
            "lists accuracy, of which the task has no private form",
        ),
    ],
)
def test_a_task_that_lacks_what_the_plan_needs_is_refused(tmp_path, plan, more, said):
    task = SimpleNamespace(samples=lambda: 100, private_batch_size=lambda: 10, **more)
    with pytest.raises(WorkerExitError, match=said):
        PrivateTaskRunner(lambda _: task, welcome(plan=plan), options(state_dir=tmp_path), tmp_path)


@pytest.mark.integration
def test_a_budget_for_patients_is_not_spent_on_records(tmp_path):
    given = options(privacy_ledger=tmp_path / "ledger", epsilon_ceiling=8, ceiling_unit="patient")
    with pytest.raises(WorkerExitError, match="budget is for each patient"):
        PrivateTaskRunner(Visits, welcome(), given, tmp_path)
    train(
        PrivateTaskRunner(
            Visits, welcome(), given.model_copy(update={"ceiling_unit": "record"}), tmp_path
        ),
        1,
    )
    with pytest.raises(
        WorkerExitError, match="ledger is for each record, so it bounds nothing for a patient"
    ):
        PrivateTaskRunner(Visits, welcome(plan=BY_PATIENT), given, tmp_path)


@pytest.mark.integration
@pytest.mark.parametrize("versions", [[1, 2, 3, 4], [4]], ids=["every round", "only at the end"])
def test_training_and_metrics_spend_the_budget_together(tmp_path, versions):
    runner = PrivateTaskRunner(
        Visits, welcome(plan=WITH_METRICS), options(state_dir=tmp_path), tmp_path
    )
    for number in range(1, 5):
        report, _ = train(runner, number)
        if number in versions:  # the standard deviation is 0.002
            assert evaluate(runner, number).metrics == pytest.approx({"accuracy": 0.75}, abs=0.02)
    charges = read_ledger(tmp_path / "worker.ledger")
    assert [one.round for one in charges if one.metrics] == versions
    assert 0.495 < report.epsilon == pytest.approx(compute_epsilon(charges, 1e-5))
    assert report.epsilon <= 0.5
    assert evaluate(runner, 5).metrics == {}


@pytest.mark.integration
def test_asking_again_for_metrics_gives_no_new_noise(tmp_path):
    runners = (
        PrivateTaskRunner(Visits, welcome(plan=WITH_METRICS), options(state_dir=tmp_path), tmp_path)
        for _ in range(3)
    )
    first, after_restart, other_model = (
        evaluate(runner, 1, model).metrics for runner, model in zip(runners, "aab", strict=True)
    )
    assert first == after_restart != other_model == {}
    assert len(read_ledger(tmp_path / "worker.ledger")) == 1


def test_the_perceptron_has_the_metrics_of_each_image():
    task = numpy_task(Context(0, 1, 0, {"images": "1"}))
    weights = task.initial_weights(0)
    means = {name: values.mean() for name, values in task.evaluate_records(weights).items()}
    assert means == pytest.approx(task.evaluate(weights).metrics, rel=1e-5)


class Skipping(Visits):
    def train(self, weights, work):
        work.private.skip(0, ValueError("age is 'seventy'"))
        return super().train(weights, work)


@pytest.mark.integration
def test_the_error_of_a_skipped_record_stays_in_the_log_and_fails_a_trial(
    tmp_path, capsys, monkeypatch
):
    report, _ = train(
        PrivateTaskRunner(Skipping, welcome(), options(state_dir=tmp_path), tmp_path), 1
    )
    assert "seventy" in capsys.readouterr().err
    assert "seventy" not in report.model_dump_json()
    monkeypatch.setattr(trial, "import_entrypoint", lambda _options: Skipping)
    with pytest.raises(TrialFailedError, match=r"training failed: ValueError.*seventy"):
        trial._try_training(options(state_dir=tmp_path), welcome(), None, 1.0)


@pytest.mark.parametrize("rounds_in_ledger", [0, 1])
def test_a_ledger_that_lacks_a_reported_round_is_refused(tmp_path, rounds_in_ledger):
    runner = PrivateTaskRunner(numpy_task, welcome(), options(state_dir=tmp_path), tmp_path)
    file, _ = runner.initialize(Order(kind="init"))
    for number in range(1, rounds_in_ledger + 1):
        runner.train(Order(kind="train", round=number), file, Activity(1))
    runner.evaluate(Order(kind="evaluate", charged=rounds_in_ledger or None), file)
    with pytest.raises(WorkerExitError, match=r"lacks round 2.*restore"):
        runner.train(Order(kind="train", round=3, charged=2), file, Activity(1))
    (ledger,) = tmp_path.glob("*.ledger")
    assert len(read_ledger(ledger)) == rounds_in_ledger


def test_a_run_that_is_restored_as_a_new_job_keeps_what_it_has_spent(tmp_path):
    def budget(job):
        dataset = options(privacy_ledger=tmp_path / "ledger", epsilon_ceiling=8, job=job)
        return open_budget(budget_options(dataset), welcome(), 100, 10)

    original = budget("original")
    original.charge(1, 1)
    assert budget("restored").epsilon == original.epsilon > 0
