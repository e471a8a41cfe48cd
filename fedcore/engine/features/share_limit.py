"""``aggregation.maxShare``: cap the weight of each worker in a round."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fedcore.engine.feature import Feature, refuse
from fedcore.engine.sampling import sampling_order
from fedcore.protocol.messages import MAX_SAMPLES, TaskKind
from fedcore.transforms.weight_cap import SAMPLES_NEEDED, sample_limit

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from fedcore.engine.membership import Worker
    from fedcore.engine.messages import Fault
    from fedcore.engine.round import Round
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import Hello, UpdateReport


class ShareLimit(Feature):
    """Computes the cap from the registered samples of the workers that a round samples when it opens."""

    def __init__(self, state: SharedState, max_share: float) -> None:
        super().__init__(state)
        self._max_share = max_share
        self._cap = MAX_SAMPLES
        self._restored: dict[int, int] = {}
        """By index: the samples of the workers that were live at the checkpoint."""

    def check_worker(self, hello: Hello) -> Fault | None:
        """Refuse a worker that does not know its samples yet."""
        return refuse(SAMPLES_NEEDED) if hello.samples_unknown else None

    def on_open(self, current: Round, sampled: Sequence[Worker]) -> None:
        """Set the cap. A round that reopens after a restart has no live workers yet, so it repeats its sample among the saved ones."""
        samples = [worker.samples for worker in sampled]
        if not samples:
            order = sampling_order(self.state, current.number)
            samples = [self._restored[index] for index in order if index in self._restored][: self.state.sample_size]
        self._cap, self._restored = sample_limit(samples, self._max_share), {}

    def on_accept(self, report: UpdateReport, weight: int) -> int:  # noqa: ARG002 - the signature of the hook
        """Return the capped weight."""
        return min(weight, self._cap)

    def save(self) -> dict[str, Any]:
        """Save the samples of the workers that the next round can sample."""
        return {"samples": {str(worker.index): worker.samples for worker in self.state.members.live() if TaskKind.TRAIN in worker.kinds}}

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Read the saved samples."""
        self._restored = {int(index): samples for index, samples in saved.get("samples", {}).items()}

    def can_reopen(self) -> bool:
        """Return whether the checkpoint has the samples of a quorum."""
        return len(self._restored) >= self.state.required
