"""The task of `drift_task`, in workers that kill a process exactly when the order for a step of a
masked sum arrives.

Each round has one of `FAULTS`. The first worker that gets the order strikes, and leaves a file
beside this one.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

from fedcore.worker.pipeline import OrderPipeline

FAULTS = [
    (victim, step)
    for victim in ("worker", "coordinator")
    for step in ("share", "upload", "agree", "open")
]


def task(context):
    from drift_task import Drift

    carry_out = OrderPipeline.carry_out

    def strike_first(pipeline, order):
        victim, step = FAULTS[order.round - 1] if order.sum is not None else (None, None)
        # With these shares, a complete sum would skip the "open" step.
        if step == "open" and order.sum.step == "agree":
            order = order.model_copy(
                update={"sum": order.sum.model_copy(update={"encrypted_shares": {}})}
            )
        if order.sum is not None and order.sum.step == step:
            with suppress(FileExistsError):
                Path(__file__).with_name(f"{victim}-{step}.killed").touch(exist_ok=False)
                own = psutil.Process()
                (
                    own
                    if victim == "worker"
                    else next(
                        one
                        for one in own.parent().parent().children()
                        if victim in " ".join(one.cmdline()).split()
                    )
                ).kill()
        carry_out(pipeline, order)

    OrderPipeline.carry_out = strike_first
    return Drift(context)
