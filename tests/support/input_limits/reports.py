"""What workers report: metrics, sums across sites, and logs."""

from __future__ import annotations

import json

from fedcore.metrics import classes, detection, statistic
from fedcore.protocol import messages, sums
from fedcore.runs import csv_tables, failure_logs

from .calls import coordinator_case
from .cases import Case, FunctionCall, Limit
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
    classes.empty_statistic("dice", ["x" * int((folder / "size").read_text())])


def _name_classes(folder):
    classes.empty_statistic("dice", map(str, range(int((folder / "size").read_text()))))


def call_with_size(function):
    def prepare(folder, size):
        (folder / "size").write_text(str(size))
        return FunctionCall(function)

    return prepare


def _ask_for_sum(server, name="a", shapes=((),)):
    layout = {"name": name, "parts": [{"shape": shape} for shape in shapes]}
    return str(server.call("fedcore.sum", server.register(samples=0), {"layout": layout}))


def _many_values(server, values):
    return _ask_for_sum(server, shapes=[[100, values // 100], [values % 100]])


def _many_parts(server, parts):
    return _ask_for_sum(server, shapes=[[]] * parts)


def _long_sum_name(server, chars):
    return _ask_for_sum(server, name="x" * chars)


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
        csv_tables._MAX_METRIC_COLUMNS,
        shown_by="runs/test_directory.py::test_no_name_of_a_metric_damages_a_table",
    ),
    "Sums across sites in a job": Limit(
        sums.MAX_SUMS, shown_by="sums/test_jobs.py::test_a_job_may_make_only_so_many_sums"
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
        shown_by="test_input_limits.py::test_the_end_of_a_long_log_is_kept",
    ),
    "Such logs of a run": Limit(
        failure_logs.MAX_LOGS, shown_by="runs/test_failure_logs.py::test_the_oldest_log_makes_room"
    ),
}
