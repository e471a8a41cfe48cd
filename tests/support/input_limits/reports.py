"""What workers report: metrics, sums across sites, and logs."""

from __future__ import annotations

import base64
import json

from fedcore.metrics import classes, detection, statistic
from fedcore.protocol import messages, sums
from fedcore.protocol.events import UpdateReceived
from fedcore.protocol.reasons import Result
from fedcore.runs import csv_tables, failure_logs
from fedcore.runs.csv_files import TableFiles

from .calls import ONLY_SUBMIT, coordinator_case
from .cases import Case, Limit, call_with_size, read_size
from .models import SMALLEST_MODEL

_TOO_MANY_ELEMENTS = "more than 20000 elements"
_FULL_BYTES = 22 * 2**20


def _report(server, **fields):
    session = server.register()
    upload = json.loads(server.upload(session, SMALLEST_MODEL))["upload"]
    report = {"base": "", "samples": 1, "upload": upload, **fields}
    return str(server.call("fedcore.submit", session, 0, report))


def _many_metrics(server, metrics):
    return _report(server, metrics=dict.fromkeys(map(str, range(metrics)), 1.0))


def _statistics(shape, size):
    """Return a sender of up to 32 statistics of one shape, with as many entries as a call holds."""

    def send(server, entries):
        number = min(-(-entries // size), messages.MAX_METRICS)
        filled = min(entries, size, _FULL_BYTES // number // 10)
        text = f"{shape}/" + ",".join(f"{index}:1" for index in range(filled))
        return _report(server, statistics=dict.fromkeys(map(str, range(number)), text))

    return send


def _name_a_class(folder):
    classes.empty_statistic("dice", ["x" * read_size(folder)])


def _name_classes(folder):
    classes.empty_statistic("dice", map(str, range(read_size(folder))))


def _fill_table(folder):
    """Write updates, each with as many new metrics as a report may have."""
    metrics = read_size(folder)
    with TableFiles(folder) as files:
        for first in range(0, metrics, messages.MAX_METRICS):
            names = map(str, range(first, min(first + messages.MAX_METRICS, metrics)))
            values = dict.fromkeys(names, 1.0)
            files.feed(UpdateReceived(round=1, worker="a", result=Result.ACCEPTED, metrics=values))


def _ask_for_sum(server, name="a", shapes=((),)):
    layout = {"name": name, "parts": [{"shape": shape} for shape in shapes]}
    return str(server.call("fedcore.sum", server.register(samples=0), {"layout": layout}))


def _many_values(server, values):
    return _ask_for_sum(server, shapes=[[100, values // 100], [values % 100]])


def _many_parts(server, parts):
    return _ask_for_sum(server, shapes=[[]] * parts)


def _long_sum_name(server, chars):
    return _ask_for_sum(server, name="x" * chars)


def _many_sums(server, count):
    """Make one sum after the other, until the coordinator no longer asks for values."""
    session = server.register(samples=0)
    values = base64.b64encode(sums.pack_values([1])).decode()
    for number in range(count):
        question = {"layout": {"name": f"sum-{number}", "parts": [{"shape": []}]}}
        reply = server.call("fedcore.sum", session, question)
        if not reply["wants_contribution"]:
            return server.await_line("a job may make")
        server.call(
            "fedcore.sum", session, question | {"attempt": reply["attempt"], "values": values}
        )
    return ""


def _long_log(server, size):
    answer = server.call("fedcore.keep_log", server.token, b"x" * size)
    is_cut = answer == {} and size >= messages.MAX_LOG_BYTES
    return server.await_line("log_cut") if is_cut else str(answer)


def _store_logs(folder):
    for index in range(read_size(folder)):
        failure_logs.store_failure_log(folder, failure_logs.WorkerAttempt(index, 1), b"a line\n")


LIMITS = {
    "Metrics of a report": Limit(
        messages.MAX_METRICS,
        (coordinator_case("numbers", _many_metrics, "more than 32 metrics", _TOO_MANY_ELEMENTS),),
    ),
    "The name of a metric or a class": Limit(
        statistic.MAX_NAME_CHARS,
        (Case("a class", call_with_size(_name_a_class), "1 to 64 printable characters"),),
    ),
    "Named classes of a metric": Limit(
        classes.MAX_CLASSES, (Case("dice", call_with_size(_name_classes), "1 to 256 classes"),)
    ),
    "Entries of a report's statistics": Limit(
        statistic.MAX_ENTRIES,
        (
            coordinator_case(
                "histograms", _statistics("roc_auc/64", 38_912), "more than 80000 entries"
            ),
        ),
    ),
    "Entries of its mean average precisions": Limit(
        detection.MAX_DETECTION_ENTRIES,
        (
            coordinator_case(
                "histograms", _statistics("map_4096/2;a;b", 172_046), "more than 2100000 entries"
            ),
        ),
    ),
    "Columns of metrics in a run's table": Limit(
        csv_tables.MAX_METRIC_COLUMNS,
        (Case("updates", call_with_size(_fill_table), "room for 100 metrics", valid=100),),
    ),
    "Sums across sites in a job": Limit(
        sums.MAX_SUMS, (coordinator_case("numbers", _many_sums, "may make 32 sums", valid=32),)
    ),
    "Values of all these sums": Limit(
        sums.MAX_VALUES,
        (coordinator_case("one sum", _many_values, "at most 10000 values", "or equal to 10000"),),
    ),
    "Arrays of one sum": Limit(
        sums.MAX_PARTS,
        (coordinator_case("numbers", _many_parts, "at most 256 items", "at most 26214400"),),
    ),
    "The name of a sum": Limit(
        sums.MAX_NAME_CHARS, (coordinator_case("text", _long_sum_name, "at most 80 characters"),)
    ),
    "The log of a failed worker": Limit(
        messages.MAX_LOG_BYTES,
        (coordinator_case("text", _long_log, "kept_bytes=16384", ONLY_SUBMIT, 750_000),),
    ),
    "Such logs of a run": Limit(
        failure_logs.MAX_LOGS,
        (Case("workers", call_with_size(_store_logs), "kept_logs=100", factor=5, valid=100),),
    ),
}
