"""A whole worker that the fuzzing coordinator drives.

Its thread runs only while the coordinator waits for it.
"""

import threading

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from fedcore.cli.process_command import load_worker_extensions
from fedcore.client.options import WorkerOptions
from fedcore.protocol.auth.tokens import create_secret
from fedcore.protocol.messages import REPORT_HEADER, UploadReply
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from fedcore.worker.worker import WorkerLoop
from tests.fuzzing import task
from tests.reference.harness import Heartbeat, Killed, release_locks
from tests.reference.jobs import site_key


class Site:
    """A worker with a roster and a state directory. It is also the worker's transport."""

    max_starts = 3

    def __init__(self, index, coordinator, folder, **options):
        self.index, self.habit = index, None
        self.updates = []
        """The direction of each update that the task has trained."""
        self._coordinator, self._thread, self._order, self.starts = coordinator, None, None, 0
        self._resumed, self._paused = threading.Semaphore(0), threading.Semaphore(0)
        self._options = WorkerOptions(
            coordinator="http://127.0.0.1:1",
            index=index,
            roster=folder / "roster.json",
            state_dir=folder / f"site-{index}",
            **options,
        )
        key = self._options.state_dir / f"worker-{index}" / ".fedcore" / "identity.key"
        key.parent.mkdir(parents=True)
        create_secret(
            key, site_key(index).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        )

    def give(self, order):
        """Let the worker carry out an order.

        If it has exited, start it again first, as a supervisor would.
        """
        self.start()
        self._resume(order)

    def start(self):
        """Let a worker that has exited run again, until it waits for the coordinator."""
        if self._thread is None and self.starts < self.max_starts:
            self.starts += 1
            self._thread = threading.Thread(target=self._main, daemon=True)
            self._thread.start()
            self._paused.acquire()

    def kill(self):
        self._resume(None)

    def _resume(self, order):
        if self._thread is not None:
            self._order = order
            self._resumed.release()
            self._paused.acquire()

    def _main(self):
        task.site.set(self)
        signals = SignalHandler(stop_seconds=0)
        signals.stopping.wait = lambda timeout: False
        try:
            loop = WorkerLoop(
                self._options,
                signals,
                ReadinessFile(None, 0),
                extensions=load_worker_extensions(self._options),
                transport=self,
                heartbeat=self._connect,
            )
            # A model's id is no cryptographic hash, so a malicious coordinator can give any file
            # any id.
            loop._downloader.download = lambda base, buffer=None: loop._session.download(
                base, buffer
            )
            loop.run()
        except Killed:
            pass
        finally:
            release_locks(self._options.state_dir)
            self._thread = None
            self._paused.release()

    def _connect(self, session):
        self.heartbeat = Heartbeat(session, None)
        return self.heartbeat

    def call(self, method, params, **_timeouts):
        if method != "fedcore.next_task":
            return self._coordinator.answer(self, method.removeprefix("fedcore."), params[-1])
        self._paused.release()
        self._resumed.acquire()
        if self._order is None:
            raise Killed
        return self._order

    def download(self, base, _session, into):
        body = self._coordinator.answer(self, "download", base.version)
        into.buffer[:], into.received = body, len(body)

    def upload(self, _round, _base, body, _session, headers):
        return UploadReply.model_validate(
            self._coordinator.answer(self, "upload", (bytes(body), headers[REPORT_HEADER]))
        )

    def close(self, reason=""):
        pass

    load_certificates = interrupt = disconnect = close
