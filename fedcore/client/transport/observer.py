"""Hooks for a worker's metrics.

They do nothing by default, so that prometheus_client is imported only if metrics are enabled.
"""

from __future__ import annotations


class Observer:
    """An observer that does nothing; `fedcore.worker.metrics.WorkerMetrics` overrides it.

    Methods are called from several threads.
    """

    def connected(self) -> None:
        """Record that the worker has a session."""

    def disconnected(self) -> None:
        """Record that the worker has lost its session."""

    def request_ended(self, method: str, result: str) -> None:
        """Record how an attempt to call ``method`` has ended: ``ok``, ``retry`` or ``failed``."""

    def transferred(self, direction: str, size_bytes: int) -> None:
        """Record bytes of weights that were ``sent`` or ``received``."""

    def training_ended(
        self,
        result: str,
        *,
        epochs: float = 0.0,
        seconds: float | None = None,
        loss: float | None = None,
    ) -> None:
        """Record a training order: ``submitted``, ``superseded`` or ``failed``.

        Parameters
        ----------
        result : str
            How it ended.
        epochs : float
            Epochs trained, whatever the result.
        seconds, loss : float or None
            Duration and training loss; ``seconds`` is None if the training was not finished.
        """
