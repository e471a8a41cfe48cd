"""The tables by site: what is compared, in which direction, and what is suppressed."""

import subprocess
import sys

import pytest

from fedcore.reporting.results_by_site import comparison_tables, with_global_result
from support.events import make_event


def result(model, site, samples=50, trained_on=None, **metrics):
    trainer = (trained_on or site) if model == "alone" else None
    return make_event(
        "site_evaluated",
        model=model,
        site=site,
        trained_on=trainer,
        samples=samples,
        metrics=metrics,
    )


def by_title(*arguments):
    return {
        table.title: [tuple(table.head), *map(tuple, table.rows)]
        for table in comparison_tables(*arguments)
    }


def test_the_gain_is_positive_if_federated_is_better_in_the_direction_of_the_metric():
    events = [
        result("alone", "a", error=0.5),
        result("federated", "a", error=0.25),
        result("alone", "b", error=0.125),
    ]
    # Repeated after a restart.
    events += [result("federated", "b", error=0.9), result("federated", "b", error=0.25)]
    assert by_title(events, "error", "min")["Training alone vs. federated training"] == [
        ("site", "alone", "federated", "gain"),
        ("a", "0.500", "0.250", "+0.250"),
        ("b", "0.125", "0.250", "-0.125"),
    ]
    assert (
        by_title(events, "test_error", "max")["Training alone vs. federated training"][1][-1]
        == "-0.250"
    )
    assert by_title(events, None, None)["Training alone vs. federated training"][0] == (
        "site",
        "alone",
        "federated",
    ), "the direction is unknown"


def test_few_samples_and_undefined_metrics_are_suppressed_and_zero_is_zero():
    events = [
        result("federated", "site-10", 9, roc_auc=0.7, accuracy=0.5),
        result("federated", "site-9", 10, accuracy=0.0),
    ]
    events += [
        result("alone", "site-10", 9, roc_auc=0.6),
        result("alone", "site-9", 10),
        result("federated", "external", roc_auc=0.5),
    ]
    tables = by_title(events, "roc_auc", "max")
    assert tables["Results by site"] == [
        ("site", "samples", "roc_auc", "accuracy"),
        ("site-9", "10", "suppressed", "0.000"),
        ("site-10", "suppressed", "suppressed", "suppressed"),
        ("external", "50", "0.500", "suppressed"),
    ]
    assert tables["Training alone vs. federated training"][1:] == [
        (site, *["suppressed"] * 3) for site in ("site-9", "site-10")
    ]


def test_a_simulation_has_the_pooled_model_and_every_model_on_every_site():
    values = {
        ("a", "a"): 0.7,
        ("a", "b"): 0.5,
        ("a", None): 0.6,
        ("b", "a"): 0.4,
        ("b", "b"): 0.9,
        ("b", None): 0.7,
    }
    events = [
        result("alone", site, trained_on=trainer, dice=value)
        for (trainer, site), value in values.items()
    ]
    events += [
        result(model, site, dice=value)
        for model, value in (("federated", 0.85), ("pooled", 0.875))
        for site in ("a", "b", None)
    ]
    tables = by_title(events, None, None)
    assert tables["Training alone vs. federated training"][-1] == (
        "mean of sites",
        "0.800",
        "0.850",
        "0.875",
        "+0.050",
    )
    assert tables["Every model on every site"] == [
        ("model", "a", "b", "all sites"),
        ("a alone", "0.700", "0.500", "0.600"),
        ("b alone", "0.400", "0.900", "0.700"),
        ("federated", *["0.850"] * 3),
        ("pooled", *["0.875"] * 3),
    ]


def test_the_final_evaluation_is_compared_with_the_baselines_only_if_it_covers_the_same_samples():
    events = [
        result("pooled", "a", dice=0.5),
        result("pooled", None, 100, dice=0.5),
        result("federated", "a", dice=0.25),
    ]
    for samples, wanted in ((100, ("all sites", "100", "0.750")), (60, ("a", "50", "0.250"))):
        final = make_event("evaluated", version=1, samples=samples, metrics={"dice": 0.75})
        assert (
            by_title(with_global_result(events, final), "dice", "max")["Results by site"][-1]
            == wanted
        )


def test_the_mean_compares_each_site_with_itself_and_all_models_on_the_same_sites():
    values = {"a": (30, 0.5, 0.75), "b": (10, 0.9, 0.75), "tiny": (5, 0.0, 1.0)}
    events = [
        result("alone", None, 95, trained_on="a", dice=0.1),
        result("alone", "c"),
        result("federated", "c", dice=0.0),
    ]
    for site, (samples, alone, federated) in values.items():
        events += [
            result("alone", site, samples, dice=alone),
            result("federated", site, samples, dice=federated),
        ]
    assert by_title(events, "dice", "max")["Training alone vs. federated training"][-1] == (
        "mean of sites",
        "0.600",
        "0.750",
        "+0.150",
    )


def test_a_single_site_is_compared_by_every_metric():
    events = [result("alone", "a", f1=0.5, loss=1.0), result("federated", "a", f1=0.75, loss=0.5)]
    rows = [
        ("metric", "alone", "federated", "gain"),
        ("f1", "0.500", "0.750", "+0.250"),
        ("loss", "1.000", "0.500", "+0.500"),
    ]
    assert by_title(events, "f1", "max") == {"Training alone vs. federated training": rows}
    assert comparison_tables([], "f1", "max") == []


@pytest.mark.integration
def test_the_tables_need_neither_jinja2_nor_matplotlib():
    code = (
        "import sys, fedcore.reporting.results_by_site; assert not {'jinja2', 'matplotlib'} & "
        "set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
