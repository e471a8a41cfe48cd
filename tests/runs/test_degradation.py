"""A model that ends far worse than it began gets a warning, and an ordinary one does not."""

import pytest

from fedcore.protocol.events import VersionEvaluated
from fedcore.reporting.html_page import render
from fedcore.reporting.report_page import report_page
from fedcore.reporting.run_history import RunHistoryBuilder
from fedcore.reporting.views.final_message import final_lines
from fedcore.runs.caveats import describe_caveats
from fedcore.runs.degradation import find_degradation
from fedcore.runs.state import RunState
from fedcore.runs.summary import RunSummary
from fedcore.spec.main_metric import MODES, default_metric
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario


@pytest.mark.parametrize(
    ("task", "rate", "expected"),
    [
        ("Validated", "1.2", {"metric": "loss", "first": 1, "last": pytest.approx(1.4**6)}),
        ("Descent", "1.5", {"metric": "train_loss", "first": 1, "last": 16}),
        ("Validated", "0.1", None),
    ],
)
def test_a_job_that_gets_worse_is_not_shown_as_a_plain_success(tmp_path, task, rate, expected):
    spec = {
        "rounds": 3,
        "workers.replicas": 2,
        "task.entrypoint": f"tests.engine.test_divergence:{task}",
        "task.parameters": {"rate": rate},
    }
    record = run_job(Scenario(0, spec, Faults(coordinator_crashes={9})), tmp_path)
    assert record.summary.get("degradation") == expected

    summary = RunSummary.from_json(record.summary)
    message = "\n".join(final_lines(summary, []))
    report = render(report_page(summary, RunHistoryBuilder().history(), {}))
    is_fine = expected is None
    assert ("✔" in message) == is_fine
    assert ('class="end Succeeded"' in report) == is_fine
    shown = [text for text in describe_caveats(summary) if text in message and text in report]
    assert len(shown) == (0 if is_fine else 1)


@pytest.mark.parametrize(
    ("first", "last", "fields", "expected"),
    [
        ({"loss": 2.0}, {"loss": 10.8}, {}, "loss"),
        ({"roc_auc": 0.9}, {"roc_auc": 0.5}, {}, "roc_auc"),
        ({"r2": -0.1}, {"r2": -40}, {}, "r2"),
        ({"accuracy": 0.1, "loss": 2.3}, {"accuracy": 0.1, "loss": 90}, {}, "loss"),
        ({"loss": 1.0}, {}, {"failed": ["loss"]}, "loss"),
        ({"loss": 1.0}, {"loss": 7e8}, {"samples": 500}, "loss"),
        ({"loss": 1.0}, {"loss": 50}, {"samples": 50, "workers": 2, "same_rows": True}, "loss"),
        # Overconfidence, chance, a negative log-density, and a start that calls every row positive.
        ({"accuracy": 0.5, "loss": 0.7}, {"accuracy": 0.8, "loss": 3.0}, {}, None),
        ({"accuracy": 0.15}, {"accuracy": 0.05}, {}, None),
        ({"loss": -1.0}, {"loss": -2.0}, {}, None),
        ({"recall": 1.0}, {"recall": 0.6}, {}, None),
        # Other clients, and the noise of differential privacy.
        ({"accuracy": 0.9, "loss": 0.1}, {"accuracy": 0.4, "loss": 2}, {"samples": 500}, None),
        ({"loss": 0.01}, {"loss": 0.6}, {"noisy": ["loss"]}, None),
    ],
)
def test_what_counts_as_far_worse(first, last, fields, expected):
    main = default_metric(first)
    common = {"samples": 100, "main_metric": main, "mode": MODES[main]}
    evaluations = [
        VersionEvaluated(version=0, metrics=first, **common),
        VersionEvaluated(version=5, metrics=last, **common | fields),
    ]
    found = find_degradation(RunState(evaluations=evaluations))
    assert (found and found.metric) == expected
