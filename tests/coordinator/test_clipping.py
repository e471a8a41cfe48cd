"""A real coordinator clips an update that is too long."""

import numpy as np
import pytest
import yaml
from safetensors.numpy import load_file, save

from support.coordinator import JOB, Worker, start_coordinator, stop_coordinator

pytestmark = pytest.mark.long


@pytest.fixture(params=[4, 9_000_000], ids=["in memory", "in a file"])
def job(request, tmp_path):
    """Two workers, and a model whose values are all the same, beside a mask of infinity."""

    class Job:
        values = request.param

        def begin(self, **spec):
            data = yaml.safe_load(JOB)
            data["spec"] |= {"rounds": 4, **spec}
            self.coordinator = start_coordinator(tmp_path, yaml.safe_dump(data))
            request.addfinalizer(lambda: stop_coordinator(self.coordinator))
            workers = [Worker(self.coordinator, index).register() for index in range(2)]
            assert workers[0].task()["kind"] == "init"
            workers[0].deliver(0, "", self.model(0))
            return workers

        def model(self, value):
            return save(
                {"w": np.full(self.values, value, np.float32), "mask": np.float32([0, -np.inf])}
            )

        def deliver(self, worker, task, value):
            assert (
                worker.deliver(task["round"], task["base"]["id"], self.model(value)) == "accepted"
            )

        def version(self, number):
            weights = load_file(self.coordinator.run_dir / f"versions/{number:06d}.safetensors")
            assert weights["mask"].tolist() == [0, -np.inf]
            assert weights["w"].min() == weights["w"].max()
            return weights["w"][0]

    return Job()


def test_an_update_that_its_worker_has_not_clipped_is_clipped(job):
    workers = job.begin(aggregation={"clipNorm": job.values**0.5})
    for worker, value in zip(workers, (1000, 0.5), strict=True):
        job.deliver(worker, worker.task(), value)
    assert workers[0].task()["round"] == 2
    assert job.version(1) == pytest.approx(0.75, rel=1e-5)
