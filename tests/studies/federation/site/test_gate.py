"""What a worker with a policy answers, refuses and records, whatever the coordinator asks.
tests/fuzzing does the same at random.
"""

import hashlib

import numpy as np
import pytest

from fedcore.client import task_runner
from fedcore.client.exit_status import PublicCause
from fedcore.protocol.messages import UpdateReport, Welcome
from fedcore.worker import allowlist
from fedcore_studies.federation.offers import list_settings
from tests.studies.federation.site.organizer import (
    DECLINES,
    DIVERGES,
    FILLS_DISK,
    HAS_NO_LOSS,
    ILL,
    RAISES,
    SECURE,
    Clinic,
    Organizer,
)

INIT = {"kind": "init"}
masked_or_not = pytest.mark.parametrize("terms", [{}, SECURE], ids=["plain", "masked"])


@pytest.fixture
def lead(tmp_path, monkeypatch):
    return Organizer(tmp_path, monkeypatch)


def refusal(lead, *orders, **options):
    assert lead.ask(*orders, **options) == []
    assert (lead.status.exit_code, lead.status.cause) == (2, PublicCause.POLICY)
    assert getattr(lead, "told", "").removeprefix("invalid: ") in {"", PublicCause.POLICY}, (
        "the coordinator is told no more"
    )
    return lead.audit("refused")[-1]["problem"]


def allow_method(lead, **limits):
    lead.approved["methods"] = ["count"]
    lead.limits |= limits
    lead.welcome |= {"methods": ["train", "count"], "disclosure": "aggregate"}


# -- counts ----------------------------------------------------------------------------------------


def test_more_work_than_approved_is_refused(lead):
    assert "5.5 epochs in one round, at most 5" in refusal(lead, lead.order("train", 1, epochs=5.5))
    for kind in ("train", "evaluate"):
        assert "round 10, at most 9" in refusal(lead, lead.order(kind, 10))
        assert "malformed" in refusal(lead, lead.order(kind, -(kind == "evaluate")))
    baseline = {"start": lead.order("finish", 0)["base"], "rounds": 10, "epochs": 1}
    assert "round 10, at most 9" in refusal(lead, lead.order("finish", 9, baseline=baseline))
    assert len(lead.ask(lead.order("train", 9, epochs=5), lead.order("evaluate", 9))) == 2


class StoppableClinic(Clinic):
    partial_work = True

    def train(self, weights, work):
        for batch in range(1, 38):
            work.report(batch / 37)
            if work.should_stop():
                break
        return super().train(weights, work)


@masked_or_not
def test_partial_work_keeps_the_floor_of_the_site_and_leaves_in_tenths(lead, terms):
    lead.task = StoppableClinic
    lead.welcome |= terms
    lead.limits["minEpochs"] = 0.3
    work = {"epochs": 1, "deadline_seconds": 60, "fraction": 0.01}
    too_little = lead.order("train", 1, work=work | {"min_fraction": 0.2})
    assert "0.2 epochs in one round, at least 0.3" in refusal(lead, too_little)
    (report,) = lead.ask(lead.order("train", 1, work=work | {"min_fraction": 0.3}))
    assert report["fraction"] == 0.3
    assert lead.audit("answered")[-1]["report"]["fraction"] == 12 / 37


def test_a_repeated_request_gets_the_stored_answer_whatever_its_epochs(lead):
    first = lead.ask(lead.order("train", 1, evaluate=True))
    assert lead.ask(lead.order("train", 1, epochs=3, seed=5)) == first
    assert len(lead.calls) == 1


@masked_or_not
def test_a_new_run_does_not_renew_an_approval(lead, terms):
    allow_method(lead, rounds=1)
    lead.welcome |= terms
    assert len(lead.ask(lead.order("train", 1, 1, method="count"))) == 1
    lead.welcome["run_id"] = "another"
    assert len(lead.ask(lead.order("train", 1, 1, method="count"))) == 1
    assert (lead.ask(lead.order("train", 1, 2, method="count")), lead.status.cause) == (
        [],
        PublicCause.ROLLBACK,
    )
    assert (
        refusal(lead, lead.order("train", 2, 2, method="count")) == "round 2, at most 1 is allowed"
    )


@pytest.mark.parametrize("has_policy", [True, False])
def test_a_validation_site_evaluates_one_model_for_each_version(lead, has_policy):
    """Two thresholds on either side of a patient show that patient's label."""
    lead.welcome |= {"index": 3, "evaluator": 0}
    lead.limits["rounds"] = 1
    orders = [lead.order("evaluate", min(age, 1), age - 0.5) for age in range(21)]
    reports = lead.ask(*orders, index=3, **{} if has_policy else {"policy": None})
    read = np.diff([report["metrics"]["accuracy"] for report in reports]) < 0
    assert read.tolist() == ILL[: 1 if has_policy else 20].tolist()
    assert (
        not has_policy
        or lead.audit("refused")[-1]["problem"] == "a second request to evaluate in round 1"
    )


def test_a_training_cannot_add_a_second_evaluation_of_its_version(lead):
    reports = lead.ask(
        lead.order("evaluate", 0, 1),
        lead.order("train", 1, 2, evaluate=True),
        lead.order("train", 2, 3, evaluate=True),
    )
    assert [bool(report.get("metrics")) for report in reports] == [True, False, True]
    assert (lead.ask(lead.order("evaluate", 1, 4)), lead.status.cause) == ([], PublicCause.ROLLBACK)


def test_initial_weights_come_before_all_else(lead):
    first, _ = lead.ask(INIT, lead.order("train", 1))
    assert lead.ask(INIT) == [first]
    assert "initial weights after another request" in refusal(lead, INIT | {"seed": 1})


@masked_or_not
def test_a_restart_does_not_turn_an_update_into_initial_weights(lead, terms):
    lead.welcome |= terms
    assert len(lead.ask(lead.order("train", 1))) == 1
    assert "initial weights after another request" in refusal(lead, INIT)


def test_an_approval_of_repeated_rounds_covers_one_repetition(lead):
    def run(age, **options):
        return len(
            lead.ask(
                lead.order("train", 2, age),
                lead.order("train", 3, age),
                lead.order("evaluate", 3, age),
                **options,
            )
        )

    assert (run(1), run(2)) == (3, 0)
    assert lead.status.message.endswith("--approve-rollback 1:2")
    assert (run(2, approve_rollback="1:2"), run(3, approve_rollback="1:2")) == (3, 0)
    assert lead.status.message.endswith("--approve-rollback 2:2")


def test_a_continued_run_adds_only_the_difference(lead):
    lead.ask(lead.order("train", 9), lead.order("evaluate", 9, 1))
    lead.limits["rounds"] = 10
    assert [
        bool(one["metrics"])
        for one in lead.ask(lead.order("train", 10, 1, evaluate=True), lead.order("evaluate", 10))
    ] == [True] * 2
    assert (lead.ask(lead.order("train", 1)), lead.status.cause) == ([], PublicCause.ROLLBACK)


@pytest.mark.parametrize("age", [DECLINES, RAISES, DIVERGES])
def test_after_three_failures_the_site_waits_for_a_person(lead, age):
    lead.welcome |= SECURE
    for number in range(1, 5):
        assert "Ann" not in str(lead.ask(lead.order("train", number, age))) + getattr(
            lead, "told", ""
        )
    assert (len(lead.calls), lead.status.cause) == (3, PublicCause.FAILURES)
    assert lead.status.message.endswith("--approve-failures 3")
    for number in range(4, 9):
        lead.ask(lead.order("train", number, age), approve_failures=3)
    assert (len(lead.calls), lead.status.cause) == (6, PublicCause.FAILURES)


def test_an_update_that_was_rejected_before_masking_is_trained_again_up_to_three_times(lead):
    lead.welcome |= SECURE
    for _ in range(4):
        lead.ask(lead.order("train", 1, DIVERGES))
    assert (len(lead.calls), lead.status.cause) == (3, PublicCause.FAILURES)


def test_a_metric_that_comes_and_goes_under_masks_counts_as_a_failure(lead):
    lead.welcome |= SECURE
    reports = lead.ask(
        *(lead.order("train", number, HAS_NO_LOSS * (number % 2)) for number in range(1, 10))
    )
    assert (len(reports), lead.status.cause) == (4, PublicCause.FAILURES)


@pytest.mark.parametrize("changes", ["parameters", "replicas", "samples"])
def test_registering_again_and_again_is_no_way_to_ask_for_counts(lead, changes):
    counts = []
    for age in range(1, 7):
        lead.welcome |= {
            "run_id": str(age),
            changes: {"from": str(age)} if changes == "parameters" else age,
        }
        lead.approved["parameters"] = lead.welcome["parameters"]
        lead.task = type(
            "Subset",
            (Clinic,),
            {"samples": lambda _self, age=age: 40 - age * (changes == "samples")},
        )
        lead.ask()
        counts.append(lead.hello["samples"])
    assert (np.count_nonzero(counts), lead.status.cause) == (4, PublicCause.FAILURES)


def count_files(lead, folder):
    """Give the site a folder of images, and a task that counts them and ``lead.extra``."""
    folder.mkdir()
    lead.dataset |= {"path": str(folder)}
    lead.extra = 0

    class Images(Clinic):
        def samples(self):
            return 40 + len(list(folder.rglob("*.png"))) + lead.extra

    lead.task = Images


def test_new_files_are_no_failure_but_other_counts_of_the_same_files_are(lead, tmp_path):
    count_files(lead, tmp_path / "images")
    for week in range(5):
        (tmp_path / f"images/{week}").mkdir()
        (tmp_path / f"images/{week}/scan.png").touch()
        lead.ask()
        assert lead.hello["samples"] == 41 + week
    assert not lead.audit("failed")

    lead.extra = 1
    lead.ask()
    assert len(lead.audit("failed")) == 1


def test_the_audit_log_has_the_versions_of_the_required_packages(lead):
    lead.approved |= {
        "settings": list_settings(Welcome.model_validate(lead.welcome)),
        "replicas": 3,
        "requirements": ["numpy>=1", "absent-package; os_name == 'other'"],
    }
    lead.ask()
    assert lead.audit("joined")[0]["requirements"] == {"numpy": np.__version__}


@pytest.mark.parametrize(
    "error",
    [
        type("OutOfMemoryError", (RuntimeError,), {})("Ann"),
        RuntimeError("RESOURCE_EXHAUSTED: Ann"),
        RuntimeError("MPS backend out of memory: Ann"),
    ],
)
def test_the_organizer_is_told_of_a_full_gpu_and_that_counts_as_a_failure(lead, error):
    class TooLarge(Clinic):
        def train(self, _weights, _work):
            raise error

    lead.task = TooLarge
    lead.ask(lead.order("train", 1))
    assert lead.told.endswith(PublicCause.GPU_MEMORY)
    assert len(lead.audit("failed")) == 1


def cancel_each_training(lead):
    class Slow(Clinic):
        def train(self, weights, work):
            lead.heartbeat.beat()
            return super().train(weights, work)

    lead.task = Slow


def test_a_canceled_straggler_costs_nothing(lead):
    cancel_each_training(lead)
    assert (lead.ask(*[lead.order("train", 1)] * 5), len(lead.calls)) == ([], 5)
    lead.task = Clinic
    assert "weights" in lead.ask(lead.order("train", 1))[0]


def test_canceling_does_not_hide_a_failure_from_the_count(lead):
    cancel_each_training(lead)
    lead.ask(*[lead.order("train", 1, DECLINES)] * 5)
    assert (len(lead.calls), lead.status.cause) == (3, PublicCause.FAILURES)


def test_canceled_baselines_are_no_source_of_questions(lead):
    cancel_each_training(lead)
    lead.welcome["baselines"] = True
    starts = [lead.order("finish", 0, age)["base"] for age in (1, RAISES, 2, 3, 4)]
    lead.ask(
        *(
            lead.order("finish", 9, baseline={"start": start, "rounds": 1, "epochs": 1})
            for start in starts
        )
    )
    assert (lead.calls, set(lead.progress)) == ([1, RAISES, 2], {0})
    assert [line["baseline"]["start"] for line in lead.audit("asked")[:3]] == starts[:3]


@pytest.mark.parametrize(
    "announced", [{"planned_epochs": 1e9}, {"planned_epochs": 1e-9}, {}], ids=str
)
def test_the_schedule_of_a_script_follows_the_approval(lead, announced):
    """A partner whose learning rate is near zero would hide nothing in the sum."""
    lead.approved = {"replicas": 3, "settings": {"seed": "0"}}
    lead.welcome |= announced
    lead.ask(entrypoint="train.py")
    assert lead.context.terms.planned_epochs == 9 * 5


@pytest.mark.parametrize("terms", [{"index": 7}, {"evaluator": 4}], ids=str)
def test_the_coordinator_cannot_choose_the_index_of_a_task(lead, terms):
    lead.welcome |= terms
    assert refusal(lead) == "the task would get the index 7, but this is slot 0"


def test_the_share_and_the_role_of_a_task_follow_the_approval(lead):
    lead.approved = {"slots": 1, "replicas": 2, "settings": {"seed": "0"}}
    lead.welcome |= {"index": 1, "replicas": 247}
    lead.ask(index=1)
    assert lead.context.replicas == 2
    lead.welcome |= {"replicas": 1, "evaluator": 0}
    assert "approved for training" in refusal(lead, index=1)


def test_an_answer_is_not_sent_again_under_other_terms(lead):
    """A job that has since been approved with differential privacy would otherwise get an exact
    answer.
    """
    assert len(lead.ask(lead.order("train", 1))) == 1
    lead.welcome |= {"run_id": "another", "clip_norm": 0.1}
    assert (lead.ask(lead.order("train", 1)), lead.status.cause) == ([], PublicCause.ROLLBACK)


def test_a_full_disk_costs_nothing_but_the_request_stays_charged(lead):
    for _ in range(5):
        lead.ask(lead.order("train", 1, FILLS_DISK))
    assert (len(lead.calls), lead.status.cause) == (5, PublicCause.DISK_FULL)
    assert (lead.ask(lead.order("train", 1)), lead.status.cause) == ([], PublicCause.ROLLBACK)


@pytest.mark.parametrize("name", ["counts.jsonl", "train"])
def test_a_damaged_record_grants_nothing(lead, name):
    lead.ask(lead.order("train", 1))
    (file,) = lead.folder.rglob(name)
    file.write_bytes(file.read_bytes()[:-4] + b"000\n")
    assert (lead.ask(lead.order("train", 1)), lead.status.cause) == ([], PublicCause.STATE)


@pytest.mark.parametrize("comparison", [True, False])
def test_the_comparison_needs_its_own_permission_and_leaves_once(lead, comparison):
    lead.welcome["baselines"], lead.reveal = (
        True,
        {"metrics": ["accuracy"], "comparison": comparison},
    )
    baseline = {"start": lead.order("finish", 0)["base"], "rounds": 1, "epochs": 1}
    first, other, again = lead.ask(
        *(lead.order("finish", 9, age, baseline=baseline) for age in (1, 2, 1))
    )
    assert [(one["samples"], list(one["metrics"])) for one in first["scores"]] == [
        (40, ["accuracy"])
    ] * 2 * comparison
    assert (other["scores"], again) == ([], first)
    calls = len(lead.calls)
    lead.ask(*(lead.order("finish", 9, age, baseline=baseline) for age in (1, 3)))
    assert len(lead.calls) == calls, "no further baseline is trained"


# -- what leaves -----------------------------------------------------------------------------------


def test_a_new_field_stays_at_the_site_until_it_is_listed(lead, monkeypatch):
    class Extended(UpdateReport):
        oldest: int | None = None

    monkeypatch.setattr(
        task_runner, "UpdateReport", lambda **fields: Extended(**fields | {"oldest": 39})
    )
    lead.welcome |= SECURE
    assert [
        "oldest" in report for report in lead.ask(lead.order("train", 1), lead.order("evaluate", 1))
    ] == [False, False]
    for name in ("MASKED_REPORT", "PLAIN_REPORT"):
        monkeypatch.setattr(allowlist, name, getattr(allowlist, name) | {"oldest"})
    assert lead.ask(lead.order("train", 2))[0]["oldest"] == 39


@pytest.mark.parametrize("masks", [{}, SECURE], ids=["plain", "masked"])
def test_a_site_says_that_it_has_lost_its_state(lead, masks):
    lead.welcome |= masks
    (report,) = lead.ask(lead.order("train", 2, counted=1, has_state=True))
    assert report["lost_state"]


def test_a_limit_that_would_measure_a_masked_update_is_refused(lead):
    lead.welcome |= SECURE | {"encoding": {"max_norm": 0.5}}
    assert lead.ask(lead.order("train", 1), policy=None, state_dir=lead.folder / "other")[0][
        "rejection"
    ], "what it would show"
    assert "would reveal the size of this site's update" in refusal(lead, lead.order("train", 1))
    lead.welcome |= SECURE | {"clip_norm": 0.5}
    assert "offer" in lead.ask(lead.order("train", 1))[0]["sum"]


@masked_or_not
@pytest.mark.parametrize(("step", "samples"), [(1, 40), (25, 50), (100, 100)])
def test_counts_are_those_of_the_registration(lead, terms, step, samples):
    lead.welcome |= terms
    lead.reveal["roundSamplesTo"] = step
    reports = lead.ask(lead.order("train", 1, 7, evaluate=True), lead.order("evaluate", 1, 11))
    assert {(one["samples"], one["eval_samples"]) for one in (lead.hello, *reports)} == {
        (samples, samples)
    }
    assert {
        weight
        for one in reports
        for weight in one.get("sum", {}).get("metric_weights", {}).values()
    } <= {samples}


def test_a_count_that_was_unknown_is_fixed_by_the_first_masked_answer(lead):
    lead.task = type("Unknown", (Clinic,), {"samples": lambda _self: None})
    lead.welcome |= SECURE
    assert [lead.ask(lead.order("train", number, number))[0]["samples"] for number in (1, 2)] == [
        39,
        39,
    ]


def test_a_method_with_another_weight_is_declined_rather_than_reweighted(lead):
    allow_method(lead)
    assert (
        lead.ask(lead.order("train", 1, method="count", config={"samples": 17}))[0]["declined"]
        == PublicCause.POLICY
    )


def test_too_few_samples_give_no_metric_and_no_update(lead):
    reports = lead.ask(
        lead.order("evaluate", 0, 29),
        lead.order("evaluate", 1, 30),
        lead.order("train", 2, 30),
        lead.order("train", 3, 31),
    )
    assert [bool(one.get("metrics") or one.get("weights")) for one in reports] == [
        True,
        False,
        True,
        False,
    ]
    lead.dataset = {"minSamples": 41}
    assert "40 samples, at least 41" in refusal(lead)


@pytest.mark.parametrize(
    ("listed", "loss"), [([], None), (["accuracy"], None), (["accuracy", "loss"], 0.25)]
)
def test_only_the_listed_metrics_leave(lead, listed, loss):
    lead.reveal = {"metrics": listed}
    (report,) = lead.ask(lead.order("train", 1, evaluate=True))
    assert (
        list(report.get("metrics", ())),
        report.get("train_loss"),
        report.get("train_metrics"),
    ) == (listed[:1], loss, None)


@pytest.mark.parametrize(
    ("level", "step", "sent"),
    [
        ("aggregate", 1, ["accuracy"]),
        ("detailed", 1, ["accuracy", "roc_auc"]),
        ("detailed", 10, []),
    ],
)
def test_a_histogram_of_scores_leaves_unmasked_only_in_a_detailed_job(lead, level, step, sent):
    lead.dataset["allow"], lead.welcome["disclosure"], lead.reveal["roundSamplesTo"] = (
        "detailed",
        level,
        step,
    )
    assert list(lead.ask(lead.order("evaluate", 0))[0]["statistics"]) == sent


@pytest.mark.parametrize(
    ("reveal", "dataset", "terms", "sent"),
    [
        pytest.param({}, {}, {}, True, id="in place of the histogram"),
        pytest.param({"metrics": ["accuracy"]}, {}, {}, False, id="not of an unlisted metric"),
        pytest.param({"roundSamplesTo": 10}, {}, {}, False, id="not with rounded counts"),
        pytest.param({}, {}, SECURE, False, id="not beside masks"),
        pytest.param({}, {"minCount": 40}, {}, False, id="not of too few samples"),
    ],
)
def test_an_interval_leaves_only_with_its_value(lead, reveal, dataset, terms, sent):
    lead.reveal, lead.dataset, lead.welcome = lead.reveal | reveal, dataset, lead.welcome | terms
    (report,) = lead.ask(lead.order("evaluate", 0, 0.5 if dataset else -0.5))
    assert {name: one["method"] for name, one in report["intervals"].items()} == (
        {"roc_auc": "DeLong"} if sent else {}
    )


@pytest.mark.parametrize(("step", "sent"), [(1, ["roc_auc"]), (10, [])])
def test_so_do_the_intervals_of_a_comparison(lead, step, sent):
    lead.reveal, lead.welcome["baselines"] = (
        {"metrics": ["roc_auc"], "comparison": True, "roundSamplesTo": step},
        True,
    )
    baseline = {"start": lead.order("finish", 0)["base"], "rounds": 1, "epochs": 1}
    _, alone = lead.ask(lead.order("finish", 1, baseline=baseline))[0]["scores"]
    assert list(alone.get("intervals", {})) == list(alone.get("differences", {})) == sent


@pytest.mark.parametrize("people", [40, 39])
def test_a_person_with_several_rows_rules_out_an_interval(lead, tmp_path, people):
    (tmp_path / "stays.csv").write_text(
        "id,age\n" + "".join(f"{row % people},{row}\n" for row in range(40))
    )
    lead.dataset = {"path": str(tmp_path / "stays.csv"), "person": "id"}
    interval = lead.ask(lead.order("evaluate", 0, -0.5))[0]["intervals"]["roc_auc"]
    assert (interval == "several values per person or sample") == (people < 40)


def test_a_worker_that_distrusts_the_coordinator_keeps_its_scores_without_a_policy(lead):
    assert list(lead.ask(lead.order("evaluate", 0), policy=None, colluding=1)[0]["statistics"]) == [
        "accuracy"
    ]


@pytest.mark.parametrize("reduce", ["min", "max", "concat", "each"])
def test_a_request_that_visibly_exceeds_the_declared_level_is_refused(lead, reduce):
    allow_method(lead)
    order = lead.order("train", 1, method="count", reduce=reduce)
    assert f"reduced with {reduce} need the level detailed" in refusal(lead, order)
    lead.dataset["allow"] = lead.welcome["disclosure"] = lead.welcome["run_id"] = "detailed"
    assert "weights" in lead.ask(order)[0]


def test_the_size_of_a_reply_is_limited(lead):
    allow_method(lead, replyBytes=7)
    assert "a reply of 8 bytes" in refusal(lead, lead.order("train", 1, method="count"))
    allow_method(lead, replyBytes=8)
    assert "weights" in lead.ask(lead.order("train", 1, method="count"))[0]


def test_a_worker_does_not_join_with_an_invalid_policy(lead):
    lead.limits["unknown"] = 1
    assert lead.ask() == []
    assert lead.status.message.startswith("--policy: ")
    assert not hasattr(lead, "hello")


def test_a_method_that_was_not_announced_is_not_called(lead):
    lead.welcome |= {"methods": ["train"], "disclosure": "aggregate"}
    reports = lead.ask(lead.order("train", 1, method="count"))
    assert not any("weights" in report for report in reports)


@pytest.mark.parametrize(
    "rule", [{"secureAggregation": "required"}, {"members": "all"}, {"minimumCohort": 4}], ids=str
)
def test_a_dataset_that_needs_masks_gives_no_update_without(lead, rule):
    lead.dataset = rule
    assert lead.ask(lead.order("train", 1)) == []
    assert "clear_upload" in lead.status.message


def test_the_audit_log_says_what_was_asked_and_what_left(lead):
    allow_method(lead)
    (report,) = lead.ask(lead.order("train", 1, 3, method="count", config={"ward": "north"}))
    (asked,), (answered,), (sent,) = map(lead.audit, ("asked", "answered", "sent"))
    assert (asked["method"], asked["config"], asked["arrays"]) == (
        "count",
        {"ward": "north"},
        {"age": [3]},
    )
    assert answered["arrays"] == {"age": [3 + ILL.sum()]}
    assert (sent["sha256"], sent["report"]) == (
        hashlib.sha256(report.pop("weights")).hexdigest(),
        report,
    )
    assert [(line["samples"], line.get("eval_samples")) for line in lead.audit("registered")] == [
        (0, None),
        (40, 40),
    ]
    assert {
        file.stat().st_mode & 0o777
        for name in ("audit.jsonl", "train")
        for file in lead.folder.rglob(name)
    } == {0o600}
