"""The paced task takes the given time, and computes what the numpy task does."""

import numpy as np
import pytest

from fedcore.tasks import Context, InvalidParameterError, Work
from fedcore.tasks.mnist import numpy_task, paced, paced_task


class VirtualTime:
    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


def context(index, **parameters):
    return Context(index=index, replicas=3, seed=0, parameters={"images": "300", **parameters})


@pytest.mark.parametrize(("index", "seconds"), [(0, 4), (1, 12), (2, 4)])
def test_only_the_time_differs(monkeypatch, index, seconds):
    clock = VirtualTime()
    monkeypatch.setattr(paced, "time", clock)
    plain = numpy_task(context(index))
    weights = plain.initial_weights(0)
    reports = []
    work = Work(epochs=0.5, seed=1, round=1, report=reports.append)

    trained = paced_task(context(index, epochSeconds="8, 24")).train(weights, work)

    assert clock.now == pytest.approx(seconds)
    assert reports[-1] == 1
    np.testing.assert_equal(trained.weights, plain.train(weights, work).weights)


@pytest.mark.parametrize("text", ["1, slow", "1, -1", "1, nan", "1, inf", "1,"])
def test_rejects_an_invalid_pace_of_any_worker(text):
    with pytest.raises(InvalidParameterError, match="epochSeconds"):
        paced_task(context(0, epochSeconds=text))


def test_suggests_the_pace_after_a_typo():
    with pytest.raises(InvalidParameterError, match='did you mean "epochSeconds"'):
        paced_task(context(0, epochSecond="1"))
