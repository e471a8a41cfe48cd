"""Of the job's limit and the worker's own, the lesser holds."""

import numpy as np
import pytest
from safetensors.numpy import load


@pytest.mark.parametrize(("job", "own"), [(0.5, None), (None, 0.5), (0.5, 1.0), (1.0, 0.5)])
def test_the_least_limit_holds(server, start, job, own):
    server.transport = {} if job is None else {"clip_norm": job}
    server.add_tasks(server.train(1))
    server.stop_worker()
    assert start(server.url, clip_norm=own).end().exit_code == 0
    ((_, _, body, _),) = server.params_of("PUT")
    assert np.linalg.norm(load(body)["w"]) == pytest.approx(0.5, rel=1e-4)
