"""Play a history against one whole worker with a policy.

Its partners agree to everything, so only its own checks protect it.
"""

import hashlib
import json
import math
from contextlib import ExitStack
from unittest.mock import patch

from fedcore.aggregation.tensors.request import RequestFile
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.transport.errors import HttpStatusError, TransientError
from fedcore.integrations.scripts.script_side import handover, loop
from fedcore.privacy.secure_aggregation.encoding import UploadFormat
from fedcore.privacy.secure_aggregation.member import Member, MemberState
from fedcore.privacy.secure_aggregation.metrics import TOTAL, context_of_total
from fedcore.privacy.secure_aggregation.trust import Trust
from fedcore.protocol.auth.keys import public_text, sign
from fedcore.protocol.cohort import MAX_EXPONENT, SumCohort, SumContext
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import REPORT_HEADER, SUM64_HEADER, FaultCode, UpdateReport
from fedcore.protocol.sums import dump_totals
from fedcore.protocol.wire import to_struct
from fedcore.reporting.baseline_comparison import SiteComparison
from fedcore.spec import loading
from fedcore_studies.analyses.tables import reading
from fedcore_studies.federation.site.gate.audit import AUDIT
from tests.fuzzing.coordinator import fast_folder
from tests.fuzzing.site import Site
from tests.reference.harness import Killed
from tests.reference.jobs import site_key
from tests.studies.fuzzing.non_interference.sums import Loading, make_summed_table
from tests.studies.fuzzing.non_interference.tasks import SCRIPT, make_study_table, make_table

_KEYS = [site_key(index) for index in range(5)]
_tables = {}


class _TappedSite(Site):
    """Records all arguments of each call.

    The fields of a registration or report are at the top level of its message.
    """

    max_starts = math.inf

    def call(self, method, params, **timeouts):
        fields, rest = (params[-1], params[:-1]) if isinstance(params[-1], dict) else ({}, params)
        if method == "fedcore.submit":  # with the defaults, which a worker leaves out
            fields = fields | UpdateReport.model_validate(fields).to_wire()
        self._coordinator.record(
            {"call": method.removeprefix("fedcore."), "arguments": list(rest), **fields}
        )
        return super().call(method, params, **timeouts)

    def download(self, base, session, into):
        self._coordinator.record({"call": "download", "arguments": [base.id, session]})
        super().download(base, session, into)

    def upload(self, number, base, body, session, headers):
        arguments = [
            number,
            base,
            len(body),
            session,
            headers | {REPORT_HEADER: "", SUM64_HEADER: ""},
        ]
        fields = {"body": hashlib.sha256(body).hexdigest(), **json.loads(headers[REPORT_HEADER])}
        self._coordinator.record({"call": "upload", "arguments": arguments, **fields})
        return super().upload(number, base, body, session, headers)


class _Partner(Member):
    def __init__(self, index):
        super().__init__(index, _KEYS[index], Trust(0), MemberState(), lambda _state: None, None)

    def _check_cohort(self, cohort):
        pass


class World:
    def __init__(self, history, records, folder):
        self._history, self._sessions, self._run, self._interference = history, 0, "run-0", ""
        self.sent = [[]]
        """The messages of each move. The first also has those of the loadings."""
        self.audit = folder / f"site-{history.welcome.index}" / AUDIT
        self._loading = Loading()
        (folder / "roster.json").write_text(
            json.dumps({index: public_text(_KEYS[index]) for index in range(history.sites)})
        )
        (folder / "site.json").write_text(json.dumps(history.policy))
        make = make_study_table if "codebook" in history.job.parameters else make_table
        make = make_summed_table if history.loadings else make
        (folder / "stays.csv").write_text(make(records))
        (folder / "secrets").mkdir(parents=True)
        # It decides who is held out.
        (folder / "secrets/stays").write_text("the same in both worlds")
        options = {
            "entrypoint": history.job.entrypoint,
            "job": "study",
            "policy": folder / "site.json",
            "site_dir": folder,
        }
        self._site = _TappedSite(history.welcome.index, self, folder, **options)

    @property
    def _welcome(self):
        return self._history.welcome.model_copy(
            update={"session": str(self._sessions), "run_id": self._run}
        )

    def _interferes(self, how):
        if self._interference != how:
            return False
        self._interference = ""
        return True

    def record(self, message):
        """Note a message that the site is about to send."""
        if message["call"] == "sum":
            message = message | {"loading": self._loading}
        self.sent[-1].append(message)

    def _answer_sum(self, request):
        """Ask for the site's values if this loading does, and then hand it a total."""
        loading, name = self._loading, request["layout"]["name"]
        if loading.wants_values and not request["attempt"]:
            return {"attempt": 1, "wants_contribution": True}
        if "offer" in request.get("sum", ()):
            context = context_of_total(self._run, self._welcome.signed_terms)
            partners = range(1, self._history.sites)
            offers = [_Partner(index).offer(context, bytes([index]) * 32) for index in partners]
            offers.insert(0, request["sum"]["offer"])
            cohort = SumCohort(context=context, threshold=len(offers), members=offers)
            order = {"step": "share", "cohort": to_struct(cohort)}
            return {"attempt": 1, "order": order | {"holders": {TOTAL: loading.holders}}}
        total = self._history.totals.get(name)
        if total is None:
            return {"refusal": "there is no such sum"}
        if name == loading.inflated:
            total = total.model_copy(update={"values": (*total.values[:-1], 10**8)})
        return {"total": dump_totals([total])}

    def answer(self, _site, method, argument):
        if method == "sum":
            return self._answer_sum(argument)
        if method == "register":
            self._sessions += 1
            return self._welcome.to_wire()
        if method == "download":
            return self._history.files[argument]
        if method == "leave":
            return {}
        if self._interferes("lose the session"):
            raise (
                HttpStatusError(401, "")
                if method == "upload"
                else RpcFaultError(FaultCode.UNKNOWN_SESSION, "register again")
            )
        if method == "heartbeat":
            return {"superseded": self._interferes("cancel"), "deadline_seconds": 60.0}
        # Not in a heartbeat: raised inside the task, it would pass for the task's own error.
        if self._interferes("kill"):
            raise Killed
        if self._interferes("lose the reply"):
            raise TransientError("connection reset")
        return {"result": "rejected" if self._interferes("reject") else "accepted"}

    def _give(self, order):
        """Return the ``sum`` of the site's answer."""
        before = len(self.sent[-1])
        self._site.give(order)
        return next((message["sum"] for message in self.sent[-1][before:] if "sum" in message), {})

    def _make_move(self, move):
        if move.restart:
            self._site.kill()
        self._interference = interference = (
            move.interference if move.run == self._run or move.restart else "lose the session"
        )
        self._run = move.run
        order = {"kind": move.kind, "round": move.round} | (
            {} if move.kind == "init" else {"base": self._history.base(move.model)}
        )
        answer = self._give(order | move.fields)
        self._interference = ""
        if interference in {"lose the session", "kill"}:
            answer = self._give(order | move.fields)
        if "offer" in answer and move.steps:
            for step in self._steps(move, answer):
                if not self._give(order | {"kind": "sum", "sum": step}):
                    break

    def _steps(self, move, answer):
        """Yield the steps of a sum.

        The partners have the largest exponents, so the joint ones must not depend on the site's
        records.
        """
        file, welcome = WeightsFile(bytearray(self._history.files[move.model])), self._welcome
        layout = request.reply_layout if (request := RequestFile.read(file)) else file.layout
        exponents = [
            MAX_EXPONENT
            for section in UploadFormat(layout, welcome.encoding).sections
            if section.scale is not None
        ]
        number, base = move.round + (move.kind == "evaluate"), hashlib.sha256(file.body).hexdigest()
        context = SumContext(run=move.run, round=number, base=base, terms=welcome.signed_terms)
        partners = {index: _Partner(index) for index in move.cohort[1:]}
        offers = [
            answer["offer"],
            *(
                partner.offer(context, bytes([index]) * 32, exponents)
                for index, partner in partners.items()
            ),
        ]
        if len(offers) < 2:
            return
        cohort = SumCohort(context=context, threshold=len(offers), members=offers)
        names, step = answer["metric_weights"], {"cohort": to_struct(cohort)}
        yield step | {
            "step": "share",
            "holders": dict.fromkeys(names, move.holders),
            "bins": dict.fromkeys(names, 2),
        }
        if move.kind == "train" and move.steps > 1:
            step["encrypted_shares"] = {
                index: partner.share(cohort)[0][0] for index, partner in partners.items()
            }
            yield step | {"step": "upload"}
            yield step | {"step": "agree", "counted": move.counted}
            signatures = {
                index: sign(_KEYS[index], cohort.counted_text(move.counted))
                for index in move.cohort
            }
            yield step | {"step": "open", "counted": move.counted, "signatures": signatures}

    def play(self):
        try:
            for start in self._history.loadings:
                self._loading = start
                self._site.give(None)  # kills the worker as soon as it has loaded its task
            self._loading = Loading()
            for move in self._history.moves:
                self._make_move(move)
                self.sent.append([])
        finally:
            self._site.kill()
        return self.sent[:-1]


def _read_file(path, *arguments, read=reading._read_file, **options):
    if (key := (path.read_text(), repr([arguments, options]))) not in _tables:
        _tables[key] = read(path, *arguments, **options)
    return _tables[key]


_SHORTCUTS = [
    (
        loading,
        "load_settings",
        lambda path, kind: kind.model_validate(json.loads(path.read_bytes()), strict=False),
    ),
    (reading, "_read_file", _read_file),
    (SiteComparison, "write", lambda *_: None),
    (loop, "release_freed_memory", lambda: None),
    (handover, "release_freed_memory", lambda: None),
]
"""Parsing files and rendering the site's own report would take most of the time."""


def play(history, records):
    """Return the messages that a site sends in each move. ``records`` seeds its table."""
    with fast_folder() as folder, ExitStack() as stack:
        for shortcut in _SHORTCUTS:
            stack.enter_context(patch.object(*shortcut))
        if history.kind == "script":
            from tests.reference.scripts.threads import script_threads  # it imports PyTorch

            stack.enter_context(script_threads(SCRIPT, folder))
        return World(history, records, folder).play()
