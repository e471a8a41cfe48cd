"""How often a worker asks a script for its progress, on a virtual clock."""

from types import SimpleNamespace

import numpy as np
import pytest

from fedcore.integrations.scripts.messages import ScriptProgress
from fedcore.integrations.scripts.worker_side import progress
from fedcore.tasks import Work


@pytest.fixture
def reported_steps(monkeypatch):
    """Return a function from the seconds that steps take to the numbers of those that report."""

    def run(durations, **options):
        clock = SimpleNamespace(now=0.0)
        monkeypatch.setattr(progress, "time", SimpleNamespace(monotonic=lambda: clock.now))
        judge = progress.ProgressJudge(Work(1, 0, 1, **options))
        steps, next_report = [], 1
        for step, seconds in enumerate(durations, 1):
            clock.now += seconds
            if step == next_report:
                skipped = step - max(steps, default=0) - 1
                report = ScriptProgress(step / len(durations), can_stop=True, skipped=skipped)
                verdict = judge.decide([report])
                next_report += verdict.reports_to_skip + 1
                steps.append(step)
        return steps

    return run


def test_fast_steps_report_once_a_second(reported_steps):
    gaps = np.diff(reported_steps([1 / 256] * 5000))
    assert set(gaps[10:]) == {256}


def test_a_round_that_may_stop_early_reports_after_each_hundredth(reported_steps):
    gaps = np.diff(reported_steps([1 / 256] * 1050, time_is_up=lambda: False))
    assert set(gaps[10:]) == {10}


def test_one_instant_step_does_not_silence_the_slow_ones(reported_steps):
    assert reported_steps([60, 0.001, 60, 60, 60, 60]) == [1, 2, 4, 5, 6]
