"""Ledgers, histories of sums and models outlast their runs, and are never rewritten."""

import hashlib
import json

import numpy as np
import pytest

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore.client.errors import WorkerExitError
from fedcore.client.formats.migration import migrate_state
from fedcore.client.options import WorkerOptions
from fedcore.privacy.ledger import LEDGER_FORMAT, open_ledger
from fedcore.privacy.secure_aggregation.client import SecureAggregationClient
from fedcore.privacy.secure_aggregation.history import HISTORY_FORMAT, SumHistory
from fedcore.privacy.secure_aggregation.metrics import TOTAL, context_of_total
from fedcore.protocol.errors import AccountingError
from fedcore.protocol.messages import Welcome
from fedcore.protocol.sums import Addend, parse_totals
from fedcore.sums import estimators
from fedcore.tasks.errors import TaskRefusedError
from fedcore.tasks.sums import Sums, look_up
from tests.stored.scenarios import list_formats, unpack


@pytest.mark.parametrize("number", list_formats())
def test_a_masked_worker_still_requires_the_members_of_its_earlier_sums(number, tmp_path):
    run_dir = unpack(number, "masked-finished", tmp_path) / "run"
    migrate_state(run_dir / "state", "unknown")
    folder = run_dir / "state/worker-0"
    contract = load_checked((folder / ".fedcore/contract.json").read_bytes())
    welcome = Welcome.model_validate_json(contract["welcome"])
    options = WorkerOptions(coordinator="http://127.0.0.1:1", index=0, entrypoint="task:Task")
    client = SecureAggregationClient(options, welcome, folder)

    with pytest.raises(WorkerExitError, match="round 2 may already have been unmasked"):
        client.offer_total("offset", Addend(b"", ""))

    of_total = context_of_total(welcome.run_id, welcome.signed_terms)
    assert client._member.required_members(of_total, TOTAL) == (0, 1, 2)
    base = hashlib.sha256((run_dir / "versions/000001.safetensors").read_bytes()).hexdigest()
    of_update = of_total.model_copy(update={"base": base, "round": 2})
    assert client._member.required_members(of_update) == (0, 1, 2)


@pytest.mark.parametrize("value", ["0 1 2", "0.5"])
def test_no_damaged_line_of_a_history_passes_for_one_of_format_1(value, tmp_path):
    path = tmp_path / "sums.log"
    # A checksum that has only digits is the nearest to a value.
    line = f"\n{'a' * 32} {value} {'1234567890123456'};".encode()
    for position in range(33, len(line) - 1):
        for bit in range(8):
            damaged = bytearray(line)
            damaged[position] ^= 1 << bit
            path.write_bytes(damaged)
            with pytest.raises(WorkerExitError, match="is damaged"):
                SumHistory(path).members("base")


def test_a_history_with_a_line_of_a_later_format_is_refused(tmp_path):
    (tmp_path / "sums.log").write_text(f"\nformat {HISTORY_FORMAT + 1} of something new;")
    with pytest.raises(WorkerExitError, match=f"a line of format {HISTORY_FORMAT + 1}"):
        SumHistory(tmp_path / "sums.log").members("base")


def test_a_ledger_with_a_line_of_a_later_format_is_refused_and_stays(tmp_path):
    path = unpack(1, "private-records-killed", tmp_path) / "run/state/worker-0.ledger"
    with path.open("ab") as file:
        file.write(dump_checked({"format": LEDGER_FORMAT + 1, "new": True}) + b"\n")
    before = path.read_bytes()
    with pytest.raises(AccountingError, match=f"has format {LEDGER_FORMAT + 1}"), open_ledger(path):
        pass
    assert path.read_bytes() == before


def test_a_scaler_of_format_1_is_restored_and_still_compares_its_columns(monkeypatch):
    pandas = pytest.importorskip("pandas")
    preprocessing = pytest.importorskip("sklearn.preprocessing")
    digest = hashlib.sha256(repr(["age", "mass"]).encode()).hexdigest()
    parts = [
        {"key": "count", "shape": [2], "is_float": False},
        {"key": f"names and order of the columns #{digest[:8]}", "shape": [0], "is_float": True},
        {"key": "sum", "shape": [2], "is_float": True},
    ]
    squares = [{"key": "shape", "shape": [2], "is_float": True}]
    header = [
        {"layout": {"name": "s mean", "parts": parts}, "values": [4, 4, 8.0, 12.0]},
        {"layout": {"name": "s variance", "parts": squares}, "values": [4.0, 16.0]},
    ]
    totals = parse_totals(json.dumps([total | {"workers": ["a", "b"]} for total in header]))

    def fit(columns):
        sums = Sums(lambda name, arrays: look_up(totals, name, arrays))
        monkeypatch.setattr("fedcore.sums.calls.find_sums", lambda: sums)
        monkeypatch.setattr(estimators, "find_sums", lambda: sums)
        rows = pandas.DataFrame(np.zeros((3, 2)), columns=columns)
        return estimators.fit_across_sites("s", preprocessing.StandardScaler(), rows)

    scaler = fit(["age", "mass"])
    assert (scaler.mean_.tolist(), scaler.scale_.tolist()) == ([2, 3], [1, 2])
    with pytest.raises(TaskRefusedError, match="the order of the columns"):
        fit(["mass", "age"])
