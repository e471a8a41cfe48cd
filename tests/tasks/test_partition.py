import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedcore.tasks import (
    InvalidParameterError,
    Partition,
    evaluation_share,
    parse_partition,
    partition_by_column,
)
from fedcore.tasks.errors import TaskSetupError

LABELS = np.repeat(np.arange(10, dtype=np.uint8), 100)


def shares(text, *, samples=1000, replicas=5, seed=0):
    partition = parse_partition(text)
    return [
        partition.share(LABELS, samples=samples, index=index, replicas=replicas, seed=seed)
        for index in range(replicas)
    ]


@pytest.mark.parametrize(
    "text", ["iid", "dirichlet(0.5)", "dirichlet(0.01)", "dirichlet(100)", "shards(2)", "shards(7)"]
)
@pytest.mark.parametrize("samples", [1000, 600])
def test_disjoint_shares_cover_the_selected_samples(text, samples):
    indices = np.concatenate(shares(text, samples=samples))
    assert len(indices) == len(set(indices.tolist())) == samples
    assert set(indices.tolist()) <= set(range(1000))


def test_selected_samples_do_not_depend_on_kind_or_number_of_workers():
    selected = set(np.concatenate(shares("iid", samples=600)).tolist())
    assert selected == set(np.concatenate(shares("dirichlet(1)", samples=600, replicas=3)).tolist())
    assert all(set(share.tolist()) <= selected for share in shares("random", samples=600))


def test_iid_shares_have_equal_size():
    assert sorted(len(share) for share in shares("iid", replicas=7)) == [
        142,
        143,
        143,
        143,
        143,
        143,
        143,
    ]


@settings(max_examples=30, deadline=None)
@given(seed=st.integers(0, 2**31 - 1), replicas=st.integers(1, 20))
def test_random_shares_have_half_to_one_and_a_half_times_the_equal_size(seed, replicas):
    for share in shares("random", replicas=replicas, seed=seed):
        assert round(500 / replicas) <= len(share) <= min(round(1500 / replicas), 1000)
        assert len(set(share.tolist())) == len(share)


def test_random_shares_differ_and_overlap():
    sizes = {len(share) for share in shares("random", replicas=8)}
    assert len(sizes) > 4
    first, second, *_ = (set(share.tolist()) for share in shares("random"))
    assert first & second
    assert first != second


def test_random_share_does_not_depend_on_other_workers():
    partition = Partition("random")
    late = partition.share(LABELS, samples=1000, index=7, replicas=8, seed=0)
    assert (late == shares("random", replicas=8)[7]).all()


@pytest.mark.parametrize("text", ["random", "iid", "dirichlet(0.5)", "shards(4)"])
def test_shares_depend_on_the_seed(text):
    for one, same, other in zip(
        shares(text, seed=1), shares(text, seed=1), shares(text, seed=2), strict=True
    ):
        assert one.tolist() == same.tolist() != other.tolist()


def test_dirichlet_with_a_small_alpha_gives_each_worker_few_classes():
    def largest(text):
        return np.mean(
            [np.bincount(LABELS[share], minlength=10).max() / len(share) for share in shares(text)]
        )

    assert largest("dirichlet(0.1)") > 2 * largest("dirichlet(1000)")


@settings(max_examples=20, deadline=None)  # each example computes every worker's share
@given(
    seed=st.integers(0, 2**31 - 1),
    alpha=st.sampled_from(["0.001", "0.05", "1e-9"]),
    replicas=st.integers(1, 40),
)
def test_dirichlet_gives_every_worker_samples(seed, alpha, replicas):
    assert min(
        len(share) for share in shares(f"dirichlet({alpha})", replicas=replicas, seed=seed)
    ) >= min(10, 1000 // replicas)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "IID",
        "dirichlet",
        "dirichlet()",
        "dirichlet(0)",
        "dirichlet(-1)",
        "dirichlet(inf)",
        "dirichlet(1.2.3)",
        "shards(0)",
        "shards(1.5)",
    ],
)
def test_unknown_partition_is_refused(text):
    with pytest.raises(
        InvalidParameterError,
        match=r"spec\.task\.parameters\.partition: .*random \| iid \| dirichlet",
    ):
        parse_partition(text)


@pytest.mark.parametrize(
    ("index", "replicas", "samples"), [(5, 5, 1000), (-1, 5, 1000), (0, 5, 4), (0, 5, 1001)]
)
def test_share_refuses_impossible_numbers(index, replicas, samples):
    with pytest.raises(ValueError, match="cannot give worker"):
        Partition("iid").share(LABELS, samples=samples, index=index, replicas=replicas, seed=0)


@pytest.mark.parametrize("replicas", [1, 3, 7, 2000, 2500])
def test_evaluation_shares_are_disjoint_and_cover_the_test_set(replicas):
    indices = np.concatenate(
        [evaluation_share(2000, index=index, replicas=replicas) for index in range(replicas)]
    )
    assert sorted(indices.tolist()) == list(range(2000))


@pytest.mark.parametrize("shards", [1, 2, 4])
def test_shards_have_equal_sizes_and_one_class_each(shards):
    counts = np.array(
        [
            np.bincount(LABELS[share], minlength=10)
            for share in shares(f"shards({shards})", replicas=50)
        ]
    )
    assert set(counts.sum(1)) == {20}
    assert not (counts % (20 // shards)).any()
    # Dealt at random: consecutive shards would have the same class.
    assert (counts > 0).sum(1).max() == shards


def test_more_shards_than_samples_are_refused():
    assert {len(share) for share in shares("shards(200)")} == {200}
    with pytest.raises(
        InvalidParameterError, match=r"1000 samples cannot be cut into 201 shards .* K up to 200"
    ):
        shares("shards(201)")


@pytest.mark.parametrize(
    "column",
    [["b", "a", "c", "a"], np.array(["b", "a", "c", "a"]), np.array([9, 2, 10, 2]), [0.5, 0, 7, 0]],
)
def test_each_value_of_a_column_is_a_worker_in_sorted_order(column):
    assert [rows.tolist() for rows in partition_by_column(column, 3)] == [[1, 3], [0], [2]]


@settings(max_examples=50, deadline=None)
@given(column=st.lists(st.integers(0, 12), min_size=1, max_size=80), data=st.data())
def test_values_are_grouped_but_never_split_if_there_are_fewer_workers(column, data):
    replicas = data.draw(st.integers(1, len(set(column))))
    parts = partition_by_column(column, replicas)
    sizes = [len(rows) for rows in parts]
    assert len(parts) == replicas
    assert sorted(np.concatenate(parts)) == list(range(len(column)))
    assert sum(len({column[row] for row in rows}) for rows in parts) == len(set(column))
    assert min(sizes) > max(0, max(sizes) - np.bincount(column).max() - 1)


@pytest.mark.parametrize(
    ("column", "replicas", "said"),
    [
        (["a", None, "b"], 2, "missing values.*1 of 3 rows, first at index 1"),
        (["a", float("nan"), ""], 1, "missing values.*2 of 3 rows"),
        (np.array([1.0, np.nan]), 1, "missing values"),
        (np.array(["2020-01-01", "NaT"], "datetime64[D]"), 1, "missing values"),
        (["a", "b", "a"], 3, "2 distinct values among 3 workers"),
        (["a", 1], 2, "only numbers or only strings"),
        ([[1], [2]], 2, r"shape \(n,\), not \(2, 1\)"),
    ],
)
def test_a_column_that_cannot_be_partitioned_is_refused(column, replicas, said):
    with pytest.raises(TaskSetupError, match=said):
        partition_by_column(column, replicas)
