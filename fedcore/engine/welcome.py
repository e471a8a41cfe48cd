"""Describe a job to a worker that registers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.messages import Welcome

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.spec import Spec


def make_welcome(
    spec: Spec, run_id: str, worker: Worker | None = None, *, evaluator: int | None = None
) -> Welcome:
    """Return the reply to a registration.

    Without ``worker``, return only the terms of the job, which all workers share.

    These differ for an ``evaluator``, which is a position among the workers that only evaluate.
    `Feature.on_register` may extend the reply.
    """
    welcome = Welcome(
        session="" if worker is None else worker.session,
        run_id=run_id,
        index=0 if worker is None else worker.index,
        replicas=spec.clients,
        seed=spec.seed,
        heartbeat_seconds=1.0 if worker is None else worker.interval,
        parameters=spec.task.worker_parameters,
        dataset=spec.task.dataset,
        disclosure=spec.task.disclosure,
        planned_epochs=spec.planned_epochs,
        steps=True if spec.download_compression else None,
        methods=None if spec.strategy is None else list(spec.strategy.methods),
    )
    if worker is not None and not worker.trains:
        evaluator = worker.index - spec.workers.trainers
    if evaluator is not None:
        private = spec.privacy_plan is not None or None
        return welcome.model_copy(update={"evaluator": evaluator, "trained_privately": private})
    training = {
        "clip_norm": spec.aggregation.clip_norm,
        "compression": spec.compression,
        "encoding": spec.encoding,
        "masking": spec.masking,
        "privacy": spec.privacy_plan,
        "baselines": spec.evaluation.baselines or None,
    }
    return welcome.model_copy(update=training)
