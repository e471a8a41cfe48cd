"""Tokens of workers, and the command that makes them."""

from __future__ import annotations

import stat
from concurrent.futures import ThreadPoolExecutor

import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.protocol.auth.tokens import (
    Identity,
    make_token,
    new_key,
    read_key,
    read_or_create_key,
    read_token,
)

KEY = new_key()


def test_a_token_proves_one_attempt_of_one_slot():
    token = make_token(KEY, 3, 2)
    assert read_token(KEY, token) == Identity(3, 2)
    assert Identity(3, 2).name == "worker-3"
    mac = token.rpartition(".")[2]
    others = [
        f"worker-4.2.{mac}",
        f"worker-3.3.{mac}",
        f"worker-03.2.{mac}",
        token[:-1],
        f"{token}0",
        token.upper(),
        mac,
        "",
        "é",
    ]
    assert [read_token(KEY, other) for other in others] == [None] * len(others)
    assert read_token(new_key(), token) is None


def test_command_makes_the_key_once_and_a_token_for_each_worker(tmp_path):
    key = tmp_path / "token.key"
    first, again, other = (
        CliRunner().invoke(app, ["token", str(key), *more])
        for more in (["0"], ["0"], ["1", "--attempt", "2"])
    )
    assert "created" in first.stderr
    assert "created" not in again.stderr
    assert first.stdout == again.stdout
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert read_token(read_key(key), other.stdout.strip()) == Identity(1, 2)


def test_workers_that_start_together_get_the_same_key(tmp_path):
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(read_or_create_key, [tmp_path / "state/.seed"] * 8))) == 1


def test_a_key_file_that_a_crash_left_empty_is_filled(tmp_path):
    (path := tmp_path / "token.key").touch(mode=0o644)
    assert read_or_create_key(path) == read_key(path)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("content", "said"),
    [("short", "a key needs 32"), (b"\xff\xfe", "is not a text file"), (None, "Is a directory")],
    ids=["short", "binary", "folder"],
)
def test_command_says_why_a_key_cannot_be_used(tmp_path, content, said):
    key = tmp_path / "token.key"
    if content is None:
        key.mkdir()
    else:
        key.write_bytes(content if isinstance(content, bytes) else content.encode())
    result = CliRunner().invoke(app, ["token", str(key), "0"])
    assert (result.exit_code, result.stdout) == (2, "")
    assert said in result.stderr
