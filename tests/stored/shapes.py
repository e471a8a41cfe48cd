"""The shape of all that we store: the paths of its keys, by the thing that has a format number.

Declared fields come from the models, whether or not a job uses them. Everything else comes from the
files of the jobs whose power is cut in tests/reference/restart_files.

``make stored-shapes`` records the shapes of new numbers. It never changes a record.
"""

import dataclasses
import json
import re
from pathlib import Path
from tempfile import TemporaryDirectory

from pydantic import TypeAdapter
from safetensors import safe_open

from fedcore.client.formats import STATE_FORMAT
from fedcore.engine.saved_state import EngineState
from fedcore.jobs.local.launch import Launch
from fedcore.privacy.ledger import LEDGER_FORMAT, Charge
from fedcore.privacy.secure_aggregation.exchange import HeldSum
from fedcore.privacy.secure_aggregation.history import HISTORY_FORMAT, SumHistory
from fedcore.privacy.secure_aggregation.member import MemberState
from fedcore.protocol.events import LogEvent
from fedcore.protocol.lineage import Lineage
from fedcore.protocol.messages import UpdateReport, Welcome
from fedcore.protocol.run_files import RUN_FORMAT
from fedcore.protocol.sums import Total
from fedcore.runs.object_storage.manifest import Manifest
from fedcore.runs.summary import RunSummary
from fedcore.spec import Spec
from tests.reference.restart_files.snapshot import list_files, play
from tests.reference.restart_files.test_restart_files import JOBS

RECORDS = Path(__file__).with_name("recorded_shapes")
_DATA_KEY = re.compile(r"\d+|worker-\d+|[0-9a-f]{16,}")
"""Keys that are values themselves, such as an index."""


def declared_shapes(*, with_studies):
    """Return the fields of the stored models, by the name of their record."""
    models = {
        f"run-{RUN_FORMAT}": {
            "events.jsonl": LogEvent,
            "summary.json": RunSummary,
            "job.yaml": Spec,
            "command.json": Launch,
            "checkpoint": EngineState,
            "masked-sum": HeldSum,
            "fedcore.totals": Total,
            "fedcore.privacy": Lineage,
            "manifest.json": Manifest,
        },
        f"state-{STATE_FORMAT}": {
            "contract.json": Welcome,
            "update": UpdateReport,
            "masked-sums": MemberState,
        },
        f"ledger-{LEDGER_FORMAT}": {"line": Charge},
    }
    if with_studies:
        for record, by_file in _models_of_studies().items():
            models[record] = models.get(record, {}) | by_file
    shapes = {
        record: {file: list_fields(model) for file, model in by_file.items()}
        for record, by_file in models.items()
    }
    return shapes | {f"sums.log-{HISTORY_FORMAT}": {"lines": _write_history()}}


def _models_of_studies():
    from fedcore_studies.federation.hub import directory, file_format, jobs, studies
    from fedcore_studies.federation.site import decisions, records
    from fedcore_studies.federation.site.gate.request_record import RequestCounts
    from fedcore_studies.federation.site.store import database

    return {
        f"state-{STATE_FORMAT}": {"counts.jsonl": RequestCounts},
        f"hub-{file_format.FORMAT_VERSION}": {
            "hub.json": directory.Federation,
            "jobs": jobs.HubJobRequest | jobs.HubJobStatus,
            "studies": studies.HubStudyRequest | studies.HubStudyStatus,
        },
        f"site-{database.FORMAT}": {
            "records": records.SiteRecord,
            "decisions": decisions.Approval | decisions.Review,
        },
    }


def list_fields(model):
    """Return a line for each class in a model, with its fields or its choices."""
    if dataclasses.is_dataclass(model):
        return [" ".join(sorted(field.name for field in dataclasses.fields(model)))]
    schema = TypeAdapter(model).json_schema()
    classes = [schema, *schema.get("$defs", {}).values()]
    members = (one.get("properties") or one.get("enum") for one in classes)
    # The names of classes are not stored, so they may change.
    return sorted({" ".join(sorted(map(str, names))) for names in members if names})


def _write_history():
    with TemporaryDirectory() as folder:
        history = SumHistory(Path(folder, "sums.log"), "scope")
        history.add("base", {"": [0, 1, 2]})
        history.add_fraction("base", 0.5)
        return Path(folder, "sums.log").read_text().splitlines()[1:]


def written_shapes(job_name):
    """Return the keys in the files of a job in mid-round, by the name of their record."""
    shapes = {f"run-{RUN_FORMAT}": set(), f"state-{STATE_FORMAT}": set()}
    with TemporaryDirectory() as name:
        folder, cut = Path(name, "job"), Path(name, "cut")
        folder.mkdir()
        play(JOBS[job_name], folder, copy_to=cut)
        for file in list_files(cut):
            root, _, inner = file.partition("/")
            if inner.startswith("spool/") or inner.endswith((".lock", ".part")):
                continue
            pattern = _DATA_KEY.sub("*", re.sub("[0-9a-f]{32}", "0", inner))
            keys = shapes[f"run-{RUN_FORMAT}" if root == "run" else f"state-{STATE_FORMAT}"]
            keys |= {pattern, *(f"{pattern}: {key}" for key in _list_keys(cut / file))}
    return {record: {f"job {job_name}": sorted(keys)} for record, keys in shapes.items()}


def _list_keys(path):
    if path.name == "events.jsonl":  # they are declared, and which occur depends on the timing
        return
    content = path.read_bytes()
    if content.startswith(b"{"):
        lines = content.split(b"\n") if path.suffix in {".jsonl", ".ledger"} else [content]
        for line in filter(None, lines):
            yield from _walk(json.JSONDecoder().raw_decode(line.decode("latin-1"))[0])
    elif path.suffix in {".safetensors", ".pending", ".optimizer"}:
        with safe_open(path, "numpy") as file:
            yield from file.metadata() or ()
            yield from (_DATA_KEY.sub("*", name) for name in file.keys())  # noqa: SIM118


def _walk(value, path=""):
    if isinstance(value, dict):
        for key, item in value.items():
            inner = f"{path}.{'*' if _DATA_KEY.fullmatch(key) else key}".lstrip(".")
            yield inner
            yield from _walk(item, inner)
    elif isinstance(value, list):
        for item in value:
            yield from _walk(item, path)


def read_record(record):
    path = RECORDS / f"{record}.json"
    return json.loads(path.read_text()) if path.exists() else None


def main():
    records = {}
    for shapes in (declared_shapes(with_studies=True), *map(written_shapes, JOBS)):
        for record, by_file in shapes.items():
            records[record] = records.get(record, {}) | by_file
    for record, by_file in records.items():
        if read_record(record) is None:
            (RECORDS / f"{record}.json").write_text(json.dumps(by_file, indent=1) + "\n")
            print(f"recorded {record}")


if __name__ == "__main__":
    main()
