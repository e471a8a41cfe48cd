"""Take the end of a failed worker's log, and keep it with the run (``fedcore.keep_log``)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.process.log import log_repeated
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import FaultCode
from fedcore.runs.failure_logs import WorkerAttempt, store_failure_log

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.coordinator.storage.run_storage import RunStorage
    from fedcore.engine.engine import Engine
    from fedcore.protocol.auth.tokens import Identity


class FailureLogKeeper:
    """Stores logs without showing them to the engine, so no event or status can quote them."""

    def __init__(self, engine: Engine, run_dir: Path, storage: RunStorage) -> None:
        self._engine = engine
        self._run_dir = run_dir
        self._storage = storage

    async def keep(self, sender: Identity, log: bytes) -> None:
        """Store a log, and return when it is durable. Raise `RpcFaultError` if it is refused."""
        spec = self._engine.spec
        if not spec.keeps_failure_logs:
            raise RpcFaultError(FaultCode.BAD_REQUEST, "a job with masks or privacy keeps no logs")
        if sender.index in spec.workers.site_slots:
            raise RpcFaultError(FaultCode.BAD_REQUEST, "the log of a site stays at the site")
        # The run's files are being committed for the last time.
        if self._engine.end is not None:
            raise RpcFaultError(FaultCode.FINISHED, str(self._engine.end.reason))

        attempt = WorkerAttempt(sender.index, sender.attempt)
        try:
            is_new = store_failure_log(self._run_dir, attempt, log)
        except OSError as error:
            log_repeated("log_not_kept", sender.name, error=str(error))
            raise RpcFaultError(FaultCode.BAD_REQUEST, "the log cannot be stored") from None
        if is_new:
            await self._storage.commit_failure_logs()
