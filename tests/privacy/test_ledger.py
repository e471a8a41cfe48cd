"""What a ledger keeps when a process dies while writing, and which files it leaves alone."""

from datetime import UTC, datetime

import pytest

from fedcore._util.files.checksums import dump_checked
from fedcore.privacy.ledger import Charge, open_ledger, read_ledger
from fedcore.protocol.errors import AccountingError

CHARGE = Charge(
    sampling_rate=0.1,
    noise_multiplier=2,
    steps=10,
    at=datetime.now(UTC),
    job="study",
    run="a",
    index=0,
    round=1,
)
LINE = dump_checked(CHARGE.model_dump(mode="json")) + b"\n"


@pytest.mark.parametrize(
    "torn",
    [b"", LINE[:3], LINE[:-2], LINE[:40] + bytes(500)],
    ids=["nothing", "start", "most", "zeros"],
)
def test_a_charge_that_was_cut_off_is_replaced(tmp_path, torn):
    path = tmp_path / "ledger"
    path.write_bytes(LINE + torn)
    with open_ledger(path) as ledger:
        ledger.charge(CHARGE)
    assert path.read_bytes() == 2 * LINE
    assert read_ledger(path) == [CHARGE, CHARGE]


@pytest.mark.parametrize(
    ("content", "line"),
    [(LINE + b"{}\n" + LINE, 2), (b"name,age", 1), (LINE + LINE[:-1], 2)],
    ids=["damaged", "another file", "no line feed"],
)
def test_an_unreadable_ledger_is_neither_ignored_nor_changed(tmp_path, content, line):
    path = tmp_path / "ledger"
    path.write_bytes(content)
    with (
        pytest.raises(
            AccountingError, match=f"ledger:{line}: this line of the privacy ledger is damaged"
        ),
        open_ledger(path),
    ):
        pass
    assert path.read_bytes() == content


def test_any_changed_character_is_noticed(tmp_path):
    path = tmp_path / "ledger"
    for position in range(len(LINE)):
        path.write_bytes(
            LINE[:position] + bytes([LINE[position] ^ 1]) + LINE[position + 1 :] + LINE
        )
        with pytest.raises(AccountingError, match="ledger:1: "):
            read_ledger(path)


def test_a_charge_without_a_checksum_is_damage(tmp_path):
    (tmp_path / "ledger").write_bytes(CHARGE.model_dump_json().encode() + b"\n" + LINE)
    with pytest.raises(AccountingError, match="ledger:1: this line"):
        read_ledger(tmp_path / "ledger")


def test_a_missing_folder_is_no_fresh_budget(tmp_path):
    with (
        pytest.raises(AccountingError, match="No such file"),
        open_ledger(tmp_path / "volume/ledger"),
    ):
        pass
