"""Record what workers have noticed about their scripts, with the first report that says it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore.engine.feature import Feature
from fedcore.protocol.events import WorkerWarned
from fedcore.protocol.reasons import ModelWarning

if TYPE_CHECKING:
    from fedcore.engine.membership import Worker
    from fedcore.engine.state import SharedState
    from fedcore.protocol.messages import ReportContent


class ScriptWarnings(Feature):
    """Records each warning of each worker once. A restarted coordinator may repeat it."""

    def __init__(self, state: SharedState) -> None:
        super().__init__(state)
        self._recorded: set[tuple[int, ModelWarning]] = set()

    def on_report(self, worker: Worker, round_number: int, content: ReportContent) -> None:  # noqa: ARG002 - the signature of the hook
        """Record the warnings that are new."""
        for warning in content.warnings:
            if (worker.index, warning) in self._recorded or not self._matters(warning):
                continue
            self._recorded.add((worker.index, warning))
            names_buffers = warning is ModelWarning.REPLACED_BUFFERS
            buffers = list(content.replaced_buffers) if names_buffers else None
            self.state.record(WorkerWarned(worker=worker.name, warning=warning, buffers=buffers))

    def _matters(self, warning: ModelWarning) -> bool:
        spec = self.state.spec
        if warning is ModelWarning.STREAM_WEIGHT:
            return spec.workers.trainers > 1 and not spec.aggregation.has_equal_weights
        return True
