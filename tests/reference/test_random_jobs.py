"""Random jobs give the result of the reference model.

``python -m tests.reference SEED`` replays one.
"""

import pytest

from support.markers import long_except
from tests.reference.compare import check, check_seed, run
from tests.reference.jobs import LONG_RUN, QUICK_RUN, SHORT_RUN, Faults, Scenario, draw, expand
from tests.reference.mutations import MUTATIONS, STORED_JOBS, find
from tests.reference.regressions import REGRESSIONS, REVEALING, SPENT_BUDGETS_IN_A_TRIMMED_MEAN
from tests.support.mutations import is_applicable

_BATCH = 100
_MASKED_AND_COMPRESSED = {
    "security.secureAggregation.mode": "required",
    "transport.compression": True,
}


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(SHORT_RUN, QUICK_RUN))
def test_job_equals_the_reference(seed):
    check_seed(seed)


@pytest.mark.parametrize("seed", long_except(SHORT_RUN[::4], SHORT_RUN[:1]))
def test_job_equals_the_reference_with_all_large_buffers_on_disk(seed, monkeypatch):
    monkeypatch.setattr("fedcore._util.files.scratch.MAX_IN_MEMORY_BYTES", 0)
    check_seed(seed)


@pytest.mark.long
@pytest.mark.parametrize("scenario", REGRESSIONS, ids=lambda scenario: scenario.seed)
def test_job_that_once_differed_equals_the_reference(scenario):
    check(scenario)


@pytest.mark.parametrize("scenario", REVEALING, ids=lambda scenario: scenario.seed)
def test_job_that_reveals_a_former_bug_equals_the_reference(scenario):
    check(scenario)


@pytest.mark.integration
@pytest.mark.parametrize("seed", long_except(range(200), [0]))
def test_masked_and_compressed_job_equals_the_reference(seed):
    check(draw(seed, _MASKED_AND_COMPRESSED))


@pytest.mark.parametrize("seed", long_except(range(200), [1, 2]))
def test_balanced_job_equals_the_reference(seed):
    """Every other job has masks, and two in three have compression and clipping."""
    options = {"workload.policy": "balanced"}
    if seed % 2:
        options["security.secureAggregation.mode"] = "required"
    if seed % 3:
        options |= {"transport.compression": True, "aggregation.clipNorm": 0.4}
    scenario = draw(seed, options)
    for number in range(1, scenario.spec["rounds"] + 1):
        scenario.faults.slow.setdefault((0, number), 3.0)
    check(scenario)


@pytest.mark.parametrize(("mode", "least"), [("off", 0.1), ("required", 0.5)])
def test_a_very_slow_site_does_the_least_work_from_round_one_on(mode, least):
    options = {
        "workload.policy": "balanced",
        "workers.sites": True,
        "security.secureAggregation.mode": mode,
    }
    spec = expand(options) | {"task.parameters": {"traits": "buffers personal", "odd": ""}}
    record = check(Scenario(0, spec, Faults(slow={(0, number): 30.0 for number in (1, 2, 3)})))
    assert record.summary["participation"]["site-0"]["epochs"] == pytest.approx(3 * least)


_AGGREGATION = {
    "by samples": {},
    "equal weights": {"aggregation.weighting": "equal"},
    "balanced": {"workload.policy": "balanced"},
    "balanced equal weights": {"workload.policy": "balanced", "aggregation.weighting": "equal"},
    "clipping": {"aggregation.clipNorm": 0.4},
    "compression": {"transport.compression": True},
    "server optimizer": {"aggregation.serverOptimizer": "fedadam"},
    "strategy": {
        "strategy.entrypoint": "fedcore.strategy:FedAvg",
        "aggregation.weighting": "equal",
    },
}


@pytest.mark.parametrize("mode", long_except(["off", "required"], ["required"]))
@pytest.mark.parametrize("name", long_except(_AGGREGATION, ["balanced equal weights"]))
def test_a_restarted_site_resends_its_update_with_the_same_weight(name, mode, capsys):
    options = {"workers.sites": True, "security.secureAggregation.mode": mode}
    spec = expand(options | _AGGREGATION[name])
    spec["task.parameters"] = {"traits": "dominant personal", "odd": ""}
    check(Scenario(0, spec, Faults(crashes_after_training={(1, 2)}, slow={(1, 2): 9.0})))
    assert "resubmit" in capsys.readouterr().err


@pytest.mark.long
def test_widened_words_equal_the_reference():
    options = {"workers.replicas": 17, "rounds": 2, "aggregation.clipNorm": 0.4}
    spec = expand(options | _MASKED_AND_COMPRESSED)
    spec["task.parameters"] = {"traits": "buffers dtypes", "odd": ""}
    check(Scenario(0, spec, Faults(worker_crashes={80}, coordinator_crashes={130})))


@pytest.mark.long
def test_spent_budgets_end_a_simulation_whose_trimmed_mean_lacks_clients():
    check(SPENT_BUDGETS_IN_A_TRIMMED_MEAN)


@pytest.mark.long
@pytest.mark.parametrize("first", LONG_RUN[len(SHORT_RUN) :: _BATCH])
def test_many_jobs_equal_the_reference(first):
    for seed in range(first, first + _BATCH):
        check_seed(seed)


@pytest.mark.long
@pytest.mark.parametrize("bug", MUTATIONS)
def test_the_quick_run_finds_a_former_bug(bug):
    assert find(MUTATIONS[bug], STORED_JOBS)


def test_each_former_bug_can_still_be_put_back():
    assert [bug for bug, replacement in MUTATIONS.items() if not is_applicable([replacement])] == []


@pytest.mark.long
@pytest.mark.parametrize("mode", ["off", "required"])
def test_a_worker_that_is_always_slow_counts_in_every_round_if_it_cannot_be_given_less_work(mode):
    options = {
        "quorum.percent": 75,
        "workload.policy": "balanced",
        "workload.minEpochs": 1.0,
        "security.secureAggregation.mode": mode,
    }
    spec = expand(options) | {"task.parameters": {"traits": "", "odd": ""}}
    record = check(Scenario(0, spec, Faults(slow={(3, number): 30.0 for number in (1, 2, 3)})))
    assert record.accepted[3] == {1, 2, 3}


@pytest.mark.long
def test_workers_get_the_final_model_if_the_coordinator_restarts_after_an_early_stop():
    options = {
        "security.secureAggregation.mode": "required",
        "evaluation.metric": "loss",
        "evaluation.target": 1e9,
    }
    spec = expand(options) | {"task.parameters": {"traits": "", "odd": ""}}
    for request in range(25, 32):
        check(Scenario(0, spec, Faults(coordinator_crashes={request})))


@pytest.mark.long
@pytest.mark.parametrize("killed_at", [5, 10, 15, 20])
def test_diloco_with_int8_clipping_and_baselines_is_exact_after_the_coordinator_is_killed(
    killed_at,
):
    options = {
        "strategy.entrypoint": "support.nesterov_strategy:DiLoCo",
        "rounds": 5,
        "transport.compression": True,
        "aggregation.clipNorm": 0.4,
        "evaluation.baselines": True,
    }
    spec = expand(options) | {"task.parameters": {"traits": "buffers large personal", "odd": ""}}
    record = check(Scenario(0, spec, Faults(coordinator_crashes={killed_at})))
    assert record.events[-1]["resume"] == 1
    assert sum(event.get("model") == "alone" for event in record.events) == 4


@pytest.mark.long
@pytest.mark.parametrize("killed_at", [6, 11, 16, 21])
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        ("Scheduled", {"evaluation.baselines": True}),
        ("Scheduled", {"evaluation.baselines": True, "simulation.clients": 6}),
        ("Steered", {}),
    ],
    ids=["config and baselines", "config and simulated baselines", "extra"],
)
def test_requests_with_arguments_equal_the_reference_after_the_coordinator_is_killed(
    strategy, options, killed_at
):
    compressed = {
        "rounds": 5,
        "transport.compression": True,
        "aggregation.clipNorm": 0.4,
    }
    spec = expand(
        {"strategy.entrypoint": f"tests.reference.strategies:{strategy}", **compressed, **options}
    )
    spec["task.parameters"] = {"traits": "buffers dtypes large personal", "odd": ""}
    assert (
        check(Scenario(0, spec, Faults(coordinator_crashes={killed_at}))).events[-1]["resume"] == 1
    )


@pytest.mark.long
def test_a_job_with_crashes_replays_from_its_seed():
    scenario = next(
        one
        for one in map(draw, SHORT_RUN)
        if one.faults.coordinator_crashes and one.faults.worker_crashes
    )
    varying = {"time", "opened_at", "paused_s", "run_id"}  # random, or from the wall clock
    first, second = (
        [{key: event[key] for key in event.keys() - varying} for event in run(scenario)[0].events]
        for _ in range(2)
    )
    assert first == second
    assert first[-1]["resume"] > 0
