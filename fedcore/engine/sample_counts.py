"""How many samples a worker may claim in a report."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.messages import MAX_SAMPLES

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.protocol.messages import ReportContent
    from fedcore.spec import Spec


def is_valid_sample_count(spec: Spec, worker: Worker, content: ReportContent) -> bool:
    """Return whether an update may have the weight that its report claims."""
    minimum = 1
    # A process that simulates clients sends an empty sum if none of them has contributed.
    if spec.simulation is not None and not content.clients:
        minimum = 0
    registered = None if worker.samples_unknown else worker.samples
    return minimum <= content.samples <= _max_samples(spec, worker, registered)


def max_eval_samples(spec: Spec, worker: Worker) -> int:
    """Return the largest weight that a worker's validation metrics may have."""
    registered = None if worker.eval_samples_unknown else worker.eval_samples
    return _max_samples(spec, worker, registered)


def _max_samples(spec: Spec, worker: Worker, registered: int | None) -> int:
    # A process that simulates clients reports their total, and checks each of them itself.
    if spec.simulation is not None and worker.trains:
        return MAX_SAMPLES * spec.clients
    if registered is not None:
        return registered
    return min(spec.workers.sample_limit(worker.index) or MAX_SAMPLES, MAX_SAMPLES)
