"""A real worker with a policy, in this thread, and an organizer who gives it any orders."""

import json
from collections import deque

import numpy as np
import xxhash

from fedcore import metrics
from fedcore.aggregation.tensors.request import REQUEST
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.cli.process_command import load_worker_extensions
from fedcore.client.options import WorkerOptions
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.messages import REPORT_HEADER, UpdateReport, UploadReply
from fedcore.tasks import DeclinedError, Evaluated, Trained, client_method
from fedcore.worker import worker
from fedcore.worker.readiness import ReadinessFile
from fedcore.worker.signals import SignalHandler
from support.json_lines import read_json_lines
from tests.reference.harness import Heartbeat, Killed, release_locks

ENTRYPOINT = "clinic:task"
SECURE = {
    "encoding": {},
    "masking": {
        "format": SUM_FORMAT,
        "entrypoint": ENTRYPOINT,
        "max_epochs": 1,
        "minimum_cohort": 3,
        "colluding": 1,
    },
}
AGES = np.arange(40.0)
ILL = np.random.default_rng(0).integers(2, size=40)
DECLINES, RAISES, DIVERGES, FILLS_DISK, HAS_NO_LOSS = range(-5, 0)
"""Models with which the task does that."""


class Clinic:
    """Its model is an age, above which it predicts illness.

    It reports only the patients from that age on, and no two trainings agree.
    """

    def __init__(self, calls):
        self._calls = calls

    def samples(self):
        return 40

    eval_samples = samples

    def initial_weights(self, seed):
        return {"age": np.full(1, float(len(self._calls)))}

    def train(self, weights, work):
        self._calls.append(age := weights["age"][0])
        if error := {
            DECLINES: DeclinedError("Ann"),
            RAISES: KeyError("Ann"),
            FILLS_DISK: OSError(28, ""),
        }.get(age):
            raise error
        trained = weights["age"] + (np.nan if age == DIVERGES else work.epochs * len(self._calls))
        return Trained(
            {"age": trained},
            int((age <= AGES).sum()),
            None if age == HAS_NO_LOSS else 0.25,
            {"secret": 7.0},
        )

    @client_method
    def count(self, weights, work):
        return Trained({"age": weights["age"] + ILL.sum()}, work.config.get("samples", 40))

    def evaluate(self, weights):
        logits = AGES - weights["age"][0]
        scores = {
            name: getattr(metrics, name)(ILL, logits, from_logits=True)
            for name in ("accuracy", "roc_auc")
        }
        return Evaluated(int((logits > 0).sum()), scores | {"secret": 7.0})


class Organizer:
    """Each call of `ask` starts the worker again with the same state directory.

    It is also that worker's transport.
    """

    def __init__(self, folder, monkeypatch):
        self.folder, self.calls, self.task, self._files = folder, [], Clinic, {}
        self.welcome = {
            "session": "s",
            "run_id": "r",
            "index": 0,
            "replicas": 3,
            "seed": 0,
            "heartbeat_seconds": 5,
            "parameters": {},
        }
        self.progress = []
        self.limits = {"epochs": 5, "rounds": 9}
        self.approved = {}
        self.dataset, self.reveal = {}, {"metrics": ["loss", "accuracy", "roc_auc"]}
        monkeypatch.setattr(worker, "import_entrypoint", lambda _options: self._create_task)

    def _create_task(self, context):
        self.context = context
        return self.task(self.calls)

    def _connect(self, session):
        self.heartbeat = Heartbeat(session, None)
        return self.heartbeat

    def order(
        self,
        kind,
        number,
        age=0.0,
        *,
        epochs=1,
        method="",
        reduce="sum",
        config=None,
        role=None,
        dtype=float,
        **more,
    ):
        tensors = {"age": np.full(1, age, dtype)}
        if method:
            call = {
                "method": method,
                "config": config or {},
                "reply": {"age": {"dtype": "F64", "shape": [1], "reduce": reduce}},
            }
            tensors[REQUEST] = np.frombuffer(json.dumps(call).encode(), np.uint8)
        body = bytes(WeightsFile.encode(tensors, role and {"age": role}).body)
        base = {"id": xxhash.xxh3_128_hexdigest(body), "version": 0, "href": "", "bytes": len(body)}
        self._files[base["id"]] = body
        return {
            "kind": kind,
            "round": number,
            "base": base,
            "work": {"epochs": epochs, "deadline_seconds": 60},
            **more,
        }

    def ask(self, *orders, **options):
        """Return the reports, with any ``weights``.

        ``status`` is then None if the worker has taken all orders, or else why it has left.
        """
        policy = self.folder / "site.json"
        fields = {
            "datasets": {"stays": self.dataset},
            "limits": self.limits,
            "approved": self.approved,
            "reveal": self.reveal,
        }
        policy.write_text(json.dumps(fields))
        given = {
            "index": 0,
            "job": "study",
            "policy": policy,
            "state_dir": self.folder / "state",
        } | options
        self._orders, self._reports, self.status = deque(orders), [], None
        options = WorkerOptions(
            coordinator="http://localhost:1", **{"entrypoint": ENTRYPOINT} | given
        )
        loop = worker.WorkerLoop(
            options,
            SignalHandler(0),
            ReadinessFile(None),
            extensions=load_worker_extensions(options),
            transport=self,
            heartbeat=self._connect,
        )
        try:
            self.status = loop.run()
        except Killed:
            pass
        finally:
            release_locks(options.state_dir)
        return self._reports

    def audit(self, event):
        return [
            line
            for line in read_json_lines(self.folder / "state/audit.jsonl")
            if line["event"] == event
        ]

    def call(self, method, params, **_timeouts):
        match method.removeprefix("fedcore."):
            case "register":
                self.hello = params[0]
                return self.welcome
            case "next_task" if self._orders:
                return self._orders.popleft()
            case "next_task":
                raise Killed
            case "submit":
                # Adds the defaults, and hides nothing.
                self._reports.append(UpdateReport.model_validate(params[2]).to_wire() | params[2])
            case "heartbeat":
                self.progress.append(params[2])
                return {"superseded": True, "deadline_seconds": 0}
            case "leave":
                self.told = params[1]
        return {"result": "accepted"}

    def download(self, base, _session, into):
        into.buffer[:] = self._files[base.id]

    def upload(self, _round, _base, body, _session, headers):
        self._reports.append(json.loads(headers[REPORT_HEADER]) | {"weights": bytes(body)})
        return UploadReply(result="accepted")

    def close(self, reason=""):
        pass

    load_certificates = interrupt = disconnect = close
