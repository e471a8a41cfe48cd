"""Describe a job to a worker that registers."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.protocol.messages import Welcome
from fedcore.protocol.run_files import RUN_FORMAT

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.spec import Spec


def make_welcome(
    spec: Spec, run_id: str, worker: Worker | None = None, *, evaluator: int | None = None
) -> Welcome:
    """Return the reply to a registration.

    There are three cases:

    - With ``worker``: the job's terms for that worker, with its session and index.
    - With neither ``worker`` nor ``evaluator``: only the terms, which all workers that train share.
      A trial or an export creates the task of worker 0 from them.
    - With only ``evaluator``, a position among the workers that only evaluate: the terms for that
      evaluator, which lack those for updates.

    `Feature.on_register` may extend the reply.
    """
    session = ""
    index = 0
    heartbeat_seconds = 1.0
    if worker is not None:
        session = worker.session
        index = worker.index
        heartbeat_seconds = worker.interval
        if not worker.trains:
            evaluator = worker.index - spec.workers.trainers
    methods = None if spec.strategy is None else list(spec.strategy.methods)

    # A flag that is not set is None instead of False, so that it is neither sent nor signed.
    welcome = Welcome(
        session=session,
        run_id=run_id,
        index=index,
        replicas=spec.clients,
        seed=spec.seed,
        run_format=RUN_FORMAT,
        heartbeat_seconds=heartbeat_seconds,
        parameters=spec.task_parameters,
        dataset=spec.task.dataset,
        disclosure=spec.task.disclosure,
        steps=spec.compresses_downloads or None,  # whether models are downloaded as deltas
        methods=methods,
    ).with_work_terms(spec.work_terms)
    # An evaluator runs the same code as the others, but gets none of the terms for updates.
    if evaluator is not None:
        is_private = spec.privacy_plan is not None
        evaluation = {"evaluator": evaluator, "trained_privately": is_private or None}
        return welcome.model_copy(update=evaluation)
    training = {
        "clip_norm": spec.aggregation.clip_norm,
        "compression": "int8" if spec.quantizes_uploads else None,
        "encoding": spec.encoding,
        "masking": spec.masking,
        "privacy": spec.privacy_plan,
        "equal_weights": spec.aggregation.has_equal_weights or None,
        "min_fraction": spec.min_fraction if spec.workload.is_balanced else None,
        "baselines": spec.evaluation.baselines or None,
    }
    return welcome.model_copy(update=training)
