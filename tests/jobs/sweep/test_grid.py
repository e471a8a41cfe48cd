"""From ``--grid`` to jobs."""

from functools import partial
from pathlib import Path

import pytest

from fedcore.jobs.sweep.errors import SweepError
from fedcore.jobs.sweep.grid import describe, expand, parse_axis
from fedcore.spec.loading import load_job

JOB = Path(__file__).parents[3] / "examples/numpy.yaml"


def trials(*grid, overrides=(), seeds=1):
    return expand([parse_axis(text) for text in grid], overrides, seeds, partial(load_job, JOB))


@pytest.mark.parametrize(
    ("listed", "values"),
    [
        ("iid, shards(2)", ("iid", "shards(2)")),
        ("[64,[1,2]],f(a,b),{a: 1, b: 2}", ("[64,[1,2]]", "f(a,b)", "{a: 1, b: 2}")),
        ('"a,b",\'c,)\',""', ("a,b", "c,)", "")),
        ('["],",1],x', ('["],",1]', "x")),
        ("it's,a=b", ("it's", "a=b")),
    ],
)
def test_commas_in_brackets_and_quotes_belong_to_the_value(listed, values):
    made = trials(f"spec.task.parameters.x={listed}")
    assert tuple(trial.job.spec.task.parameters["x"] for trial in made) == values


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("spec.rounds", "allowed: PATH=VALUE,VALUE"),
        ("=1", "invalid field"),
        ("spec.rounds=1,,2", "empty value"),
        ("spec.rounds=1,1", "more than once"),
        ("spec.task.parameters.x=f(1,2", r"missing \)"),
        ("spec.task.parameters.x=[1,2)", r"unexpected \)"),
        ("spec.task.parameters.x='a,b", "missing '"),
    ],
)
def test_wrong_syntax_is_refused(text, said):
    with pytest.raises(ValueError, match=said):
        parse_axis(text)


def test_every_combination_gets_every_seed():
    made = trials(
        "spec.rounds=1,2", "spec.workload.epochs=3,4", overrides=[("spec.seed", "7")], seeds=2
    )
    found = [
        (trial.job.spec.seed, trial.job.spec.rounds, trial.job.spec.workload.epochs)
        for trial in made
    ]
    assert found == [
        (seed, rounds, epochs) for seed in (7, 8) for rounds in (1, 2) for epochs in (3, 4)
    ]


def test_names_are_distinct_and_independent_of_the_rest_of_the_grid():
    values = f"spec.task.parameters.x=a b,a/b,../a-b,{'y' * 300}"
    names = [trial.name for trial in trials(values, "spec.rounds=1,2", seeds=2)]
    assert len(set(names)) == 16
    assert all(Path(name).name == name and name[0].isalnum() and len(name) < 255 for name in names)
    assert {trial.name for trial in trials("spec.rounds=2", values)} < set(names)


def test_fields_that_end_alike_keep_their_paths():
    setting = (
        ("spec.task.parameters.rate", "1"),
        ("spec.aggregation.parameters.rate", "2"),
        ("spec.rounds", "3"),
    )
    assert (
        describe(setting)
        == "spec.task.parameters.rate=1, spec.aggregation.parameters.rate=2, rounds=3"
    )


def test_all_invalid_settings_are_reported():
    with pytest.raises(SweepError, match="2 problems in 4 of 6 settings") as caught:
        trials("spec.rounds=1,2,0", "spec.quorum.minWorkers=1,5")
    first, second = caught.value.problems
    assert first.startswith("--grid spec.quorum.minWorkers: 5 is above")
    assert second.startswith("--grid spec.rounds: 0 is out of range")
    assert second.endswith("(with [rounds=0, minWorkers=1], [rounds=0, minWorkers=5])")


@pytest.mark.parametrize(
    ("grid", "overrides", "said"),
    [
        (["spec.seed=1,2"], [], "use --seeds"),
        (["spec.rounds=1", "spec.rounds=2"], [], "set the same field"),
        (["spec.workload.epochs=1", "spec.workload={epochs: 2}"], [], "set the same field"),
        (["spec.rounds=1,2"], [("spec.rounds", "3")], "would replace --set spec.rounds"),
        (["spec.workload.epochs=1,1.0"], [], "give the same job"),
        ([], [("spec.seed", str(2**31 - 1))], "exceed the largest seed"),
    ],
)
def test_values_without_effect_are_refused(grid, overrides, said):
    with pytest.raises(SweepError, match=said):
        trials(*grid, overrides=overrides, seeds=2)
