import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedcore.aggregation.tensors.errors import NoUpdatesError
from fedcore.spec.loading import InvalidJobError, parse_job
from support.aggregation import begin_round, make_rule


def aggregate(files, updates, parameters, *, seed=""):
    """Return the new version's tensor w."""
    version = files.base({"w": np.asarray(updates[0]) * 0})
    aggregation = begin_round(version, make_rule("trimmedmean", parameters), seed=seed)
    for index, update in updates.items() if isinstance(updates, dict) else enumerate(updates):
        aggregation.add(files.update({"w": np.asarray(update)}, index=index))
    out = bytearray()
    assert aggregation.finish(out.extend) == files.checked(bytes(out))
    return np.frombuffer(bytes(out)[-np.asarray(updates[0]).nbytes :], np.asarray(updates[0]).dtype)


@pytest.mark.long
@given(
    st.lists(st.lists(st.floats(-1e6, 1e6), min_size=3, max_size=3), min_size=5, max_size=12),
    st.sampled_from(["0.2", "0.25", "0.4"]),
)
def test_each_value_is_the_mean_without_the_extremes(files, updates, trim):
    cut = int(float(trim) * len(updates) + 1e-9)
    wanted = [
        np.mean(sorted(values)[cut : len(updates) - cut]) for values in zip(*updates, strict=True)
    ]
    np.testing.assert_allclose(
        aggregate(files, updates, {"trim": trim, "group": "1"}), wanted, rtol=1e-12, atol=1e-9
    )


@pytest.mark.long
@given(st.permutations(range(9)))
def test_the_order_of_arrival_changes_nothing(files, order):
    updates = [np.linspace(index, index**2, 5, dtype=np.float32) for index in range(9)]
    assert (
        aggregate(files, {index: updates[index] for index in order}, {}).tobytes()
        == aggregate(files, updates, {}).tobytes()
    )


def test_one_wrong_update_moves_no_value_out_of_the_range_of_the_others(files):
    honest = [np.full(4, value, np.float32) for value in np.linspace(0.9, 1.1, 9)]
    result = aggregate(files, [*honest, np.full(4, 1e30, np.float32)], {})
    assert ((result >= 0.9) & (result <= 1.1)).all()


def test_groups_change_with_the_round(files):
    updates = [np.array([float(2**index)]) for index in range(10)]
    results = {float(aggregate(files, updates, {}, seed=f"0:{number}")[0]) for number in range(5)}
    assert len(results) > 1


def test_integers_are_rounded(files):
    assert aggregate(
        files, [np.array([value, -value]) for value in (1, 2, 2, 3, 900)], {"group": "1"}
    ).tolist() == [2, -2]


@pytest.mark.parametrize(
    "values",
    [
        np.append(np.random.default_rng(0).normal(size=1000), -0.0),
        np.array([2**62 + 1, -(2**55) - 1]),
    ],
)
def test_values_that_no_update_changes_keep_their_bits(files, values):
    updates = [np.append(values, index) for index in range(9)]
    assert aggregate(files, updates, {})[:-1].tobytes() == values.tobytes()


def test_without_updates_there_is_no_mean(files):
    with pytest.raises(NoUpdatesError):
        begin_round(files.base({"w": np.zeros(1)}), make_rule("trimmedmean")).finish(lambda _: None)


@pytest.mark.parametrize(
    ("parameters", "problems"),
    [
        ({"trim": "0.1", "group": "1"}, []),
        ({"trim": "0.5"}, ['trim: invalid value "0.5"; allowed: a number above 0 and below 0.5']),
        ({"trim": "x"}, ['trim: invalid value "x"; allowed: a number above 0 and below 0.5']),
        ({"cells": "2"}, ["cells: trimmedmean has trim, group"]),
        ({"group": "0"}, ['group: invalid value "0"; allowed: a whole number from 1 to 100']),
    ],
)
def test_parameters(parameters, problems):
    assert make_rule("trimmedmean", parameters).check_parameters() == problems


def test_the_quorum_must_leave_something_to_trim():
    job = {
        "apiVersion": "fedcore.dev/v1alpha1",
        "kind": "FederatedJob",
        "metadata": {"name": "robust"},
    }
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "a:b"},
        "aggregation": {"algorithm": "trimmedmean"},
        "quorum": {"percent": 80},
    }
    parse_job({**job, "spec": {**spec, "workers": {"replicas": 11}}}, "job.yaml")
    with pytest.raises(
        InvalidJobError, match="trimmedmean needs 9 updates, but the quorum requires only 8 of 10"
    ):
        parse_job({**job, "spec": {**spec, "workers": {"replicas": 10}}}, "job.yaml")


def test_a_server_optimizer_steps_towards_the_trimmed_mean(files):
    rule = make_rule("trimmedmean", {"group": "1", "learningRate": "0.5"}, "fedavgm")
    aggregation = begin_round(files.base({"w": np.array([1.0])}), rule)
    aggregation.add(
        *(
            files.update({"w": np.array([value])}, index=index)
            for index, value in enumerate([-1e9, 2.0, 3.0, 4.0, 1e9])
        )
    )
    out = bytearray()
    aggregation.finish(out.extend, lambda _: None)
    assert np.frombuffer(out[-8:]).item() == 1 + 0.5 * (3 - 1)
