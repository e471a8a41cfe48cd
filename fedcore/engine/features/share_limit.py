"""``aggregation.maxShare``: cap the weight of each worker in a round."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.aggregation.transforms.weight_cap import SAMPLES_NEEDED, sample_limit
from fedcore.engine.feature import Feature, refuse
from fedcore.engine.sampling import sampling_order
from fedcore.protocol.messages import MAX_SAMPLES, TaskKind

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.messages import Fault
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, UpdateReport


class ShareLimit(Feature):
    """Caps aggregation weights. The cap is computed when a round opens, from the sample counts of its participants."""

    def __init__(self, state: SharedState, max_share: float) -> None:
        super().__init__(state)
        self._max_share = max_share
        self._cap = MAX_SAMPLES
        self._restored: dict[int, int] = {}
        """Sample counts of the workers that were live at the checkpoint, by index."""

    def check_worker(self, hello: Hello) -> Fault | None:
        """Refuse a worker that does not know its samples yet."""
        return refuse(SAMPLES_NEEDED) if hello.samples_unknown else None

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:
        """Compute the cap. Right after a restart no worker is live, so draw the round's participants from the saved counts instead."""
        samples = [worker.samples for worker in sampled]
        if not samples:
            order = sampling_order(self.state, current.number)
            samples = [self._restored[index] for index in order if index in self._restored][: self.state.sample_size]
        self._cap, self._restored = sample_limit(samples, self._max_share), {}

    def on_accept(self, report: UpdateReport, weight: int) -> int:  # noqa: ARG002 - the signature of the hook
        """Return the capped weight."""
        return min(weight, self._cap)

    def save(self) -> dict[str, Any]:
        """Save the sample counts of the workers that may take part in the next round."""
        return {"samples": {str(worker.index): worker.samples for worker in self.state.members.live() if TaskKind.TRAIN in worker.kinds}}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the sample counts."""
        self._restored = {int(index): samples for index, samples in saved.get("samples", {}).items()}

    def can_reopen(self) -> bool:
        """Return whether the checkpoint has the sample counts of enough workers for a quorum."""
        return len(self._restored) >= self.state.required
