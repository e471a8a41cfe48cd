from __future__ import annotations

import errno
import json
import os
from pathlib import Path

import numpy as np
import pytest
import xxhash
from safetensors.numpy import save

from fedcore._util.files.checksums import dump_checked, load_checked
from fedcore.aggregation.tensors.model_file import StoredFile
from fedcore.aggregation.tensors.validation import PIECE_BYTES
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.storage.checkpoints import CheckpointStore
from fedcore.protocol.format_number import StoredFormatError
from fedcore.runs.formats.migration import check_format


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "versions"


@pytest.fixture
def versions(folder):
    return CheckpointStore(folder, keep=3)


@pytest.fixture
def filled(versions, bodies):
    """Versions 0 to 2."""
    for number in range(3):
        versions.commit(number, bodies.body(bodies.weights(number)), {"version": number})
    return versions


def names(folder):
    return sorted(path.name for path in folder.iterdir() if path.name != "damaged")


def test_nothing_is_stored_at_first(versions):
    assert versions.newest() is None


def test_created_version_is_found_again_with_its_state(versions, folder, bodies):
    data = bodies.weights(1.5)
    created = versions.commit(7, bodies.body(data), {"version": 7, "names": {"0": "a"}})
    found = CheckpointStore(folder, keep=3).newest()
    assert found == created
    assert found.path.read_bytes() == data
    assert found.base == xxhash.xxh3_128_hexdigest(data)
    assert found.size_bytes == len(data)
    assert found.checked == bodies.checked(data)
    assert (
        found.state.items()
        >= {"version": 7, "names": {"0": "a"}, "base": found.base, "size_bytes": len(data)}.items()
    )
    assert names(folder) == ["000007.json", "000007.safetensors"]


def test_state_of_the_algorithm_is_stored_and_pruned_with_its_version(versions, folder, bodies):
    for number in range(5):
        created = versions.commit(number, bodies.body(bodies.weights(), bodies.weights(number)), {})
    assert versions.newest() == created
    assert created.optimizer == bodies.checked(bodies.weights(4))
    assert created.algorithm_state_path.read_bytes() == bodies.weights(4)
    assert names(folder) == [
        f"{number:06d}{suffix}"
        for number in (2, 3, 4)
        for suffix in (".json", ".optimizer", ".safetensors")
    ]
    flip(created.algorithm_state_path)
    assert versions.newest().version == 3


def test_invalid_state_of_the_algorithm_leaves_the_versions_before_intact(filled, folder, bodies):
    def write_body(write, write_state):
        write_state(memoryview(bodies.weights())[:-1])
        return bodies.body(bodies.weights())(write, write_state)

    with pytest.raises(ValueError, match="aggregation algorithm wrote an invalid state"):
        filled.commit(3, write_body, {})
    assert filled.newest().version == 2
    assert not list(folder.glob("000003*"))


@pytest.mark.linux
def test_all_is_durable_before_a_name_is_given_and_the_state_is_named_last(
    versions, folder, monkeypatch, bodies
):
    steps = []
    rename, fsync = Path.rename, os.fsync
    monkeypatch.setattr(
        Path, "rename", lambda path, to: (steps.append(("rename", to.suffix)), rename(path, to))[1]
    )
    monkeypatch.setattr(
        os,
        "fsync",
        lambda file: (
            steps.append(("fsync", Path(f"/proc/self/fd/{file}").readlink().name)),
            fsync(file),
        ),
    )
    with (folder.parent / "events.jsonl").open("wb") as events:
        versions.commit(1, bodies.body(bodies.weights()), {}, [lambda: os.fsync(events.fileno())])
    assert sorted(steps[:3]) == [
        ("fsync", "000001.json.tmp"),
        ("fsync", "000001.safetensors.tmp"),
        ("fsync", "events.jsonl"),
    ]
    assert steps[3:] == [("rename", ".safetensors"), ("rename", ".json"), ("fsync", "versions")]


def truncate(path):
    os.truncate(path, path.stat().st_size - 1)


def flip(path):
    content = bytearray(path.read_bytes())
    content[-1] ^= 1
    path.write_bytes(content)


def not_json(path):
    path.write_text('{"version": 2, "base": "')


def not_text(path):
    path.write_bytes(b"\xff\xfe\0")


def no_object(path):
    path.write_text("[1, 2]")


def no_checksum(path):
    path.write_text('{"version": 2}')


def other_checksum(path):
    path.write_text(json.dumps({**json.loads(path.read_text()), "base": "0" * 64}))


@pytest.mark.parametrize(
    ("suffix", "damage"),
    [
        pytest.param(".safetensors", truncate, id="weights cut short"),
        pytest.param(".safetensors", flip, id="one bit of the weights flipped"),
        pytest.param(".safetensors", Path.unlink, id="weights missing"),
        pytest.param(".safetensors", lambda path: path.write_bytes(b""), id="weights empty"),
        pytest.param(".json", Path.unlink, id="state missing"),
        pytest.param(".json", not_json, id="state torn"),
        pytest.param(".json", lambda path: path.write_bytes(b""), id="state empty"),
        pytest.param(".json", lambda path: path.write_bytes(bytes(64)), id="state of zeros"),
        pytest.param(".json", not_text, id="state no text"),
        pytest.param(".json", no_object, id="state no object"),
        pytest.param(".json", no_checksum, id="state without checksum"),
        pytest.param(".json", other_checksum, id="state of other weights"),
    ],
)
def test_version_before_is_taken_when_the_newest_is_torn(filled, folder, bodies, suffix, damage):
    damage(folder / f"000002{suffix}")
    versions = CheckpointStore(folder, keep=3)
    found = versions.newest()
    assert found.version == 1
    assert found.path.read_bytes() == bodies.weights(1)
    assert [one.version for one in versions.damage] == [2] * (folder / "000002.json").exists()
    versions.set_aside()
    assert names(folder) == [
        "000000.json",
        "000000.safetensors",
        "000001.json",
        "000001.safetensors",
    ]


def test_any_changed_character_of_the_state_is_noticed(filled, folder):
    path = folder / "000002.json"
    content = path.read_bytes()
    for position in range(len(content)):
        path.write_bytes(
            content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :]
        )
        assert CheckpointStore(folder, keep=3).newest().version == 1, content[
            position - 10 : position + 1
        ]


def test_weights_that_match_their_checksum_but_are_none_are_passed_over(filled, folder):
    junk = b"not safetensors"
    (folder / "000002.safetensors").write_bytes(junk)
    rewrite(folder / "000002.json", base=xxhash.xxh3_128_hexdigest(junk), size_bytes=len(junk))
    assert filled.newest().version == 1
    assert "is not valid" in filled.damage[0].problem


def rewrite(path, **changes):
    path.write_bytes(dump_checked(load_checked(path.read_bytes()) | changes))


def refusal(folder):
    """Return the error with which the directory is refused, and check that no file has changed."""
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with pytest.raises(StartupError) as raised:
        CheckpointStore(folder, keep=3).newest()
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
    return str(raised.value)


@pytest.mark.parametrize(
    ("suffix", "damage", "why"),
    [
        (".safetensors", truncate, "bytes instead of"),
        (".safetensors", flip, "does not match its checksum"),
        (".safetensors", Path.unlink, "is missing"),
        (".json", not_json, "is damaged"),
        (".json", not_text, "is damaged"),
        (".json", no_object, "is damaged"),
        (".json", no_checksum, "is damaged"),
    ],
)
def test_start_is_refused_if_no_version_is_readable(filled, folder, suffix, damage, why):
    for path in folder.glob(f"*{suffix}"):
        damage(path)
    message = refusal(folder)
    assert str(folder / f"000002{suffix}") in message
    assert why in message
    assert "backup" in message


@pytest.mark.parametrize("numbers", [[0, 1, 2], [2], [0]], ids=["all", "the newest", "the oldest"])
def test_start_is_refused_if_a_version_has_another_format(filled, folder, numbers):
    for number in numbers:
        rewrite(folder / f"{number:06d}.json", schema=999, fedcore="9.0")
    (folder / "000003.json.tmp").write_text("{}")
    with pytest.raises(
        StoredFormatError, match=f"{min(numbers):06d}.json was written by FedCore 9"
    ):
        check_format(folder.parent)


def test_leftovers_of_the_first_write_are_no_checkpoint(versions, folder):
    for name in ("000000.safetensors", "000000.optimizer", "000000.json.tmp"):
        (folder / name).write_text("{}")
    assert versions.newest() is None
    assert names(folder) == []


def test_temporary_files_are_removed_and_foreign_ones_kept(filled, folder):
    for name in ("000003.safetensors.tmp", "000003.json.tmp", "lost+found", "notes.json"):
        (folder / name).write_text("{}")
    assert filled.newest().version == 2
    assert set(names(folder)) >= {"lost+found", "notes.json"}
    assert not list(folder.glob("*.tmp"))


@pytest.mark.parametrize("keep", [2, 3, 5])
def test_only_the_newest_are_kept(folder, bodies, keep):
    versions = CheckpointStore(folder, keep)
    for number in range(8):
        versions.commit(number, bodies.body(bodies.weights(number)), {})
    kept = [
        f"{number:06d}{suffix}"
        for number in range(8 - keep, 8)
        for suffix in (".json", ".safetensors")
    ]
    assert names(folder) == kept


def test_weights_whose_state_was_pruned_already_go_too(filled, folder, bodies):
    """A crash between the two halves of a removal must not leave a model's bytes on the volume for
    ever.
    """
    (folder / "000000.json").unlink()
    filled.commit(3, bodies.body(bodies.weights(3)), {})
    assert names(folder)[:2] == ["000001.json", "000001.safetensors"]


class Crash(BaseException):
    """The process is gone: nothing that the code does about errors may run on it."""


STEPS = [
    "open 0",
    "open 1",
    "write 0",
    "write 1",
    "fsync 0",
    "fsync 1",
    "rename 0",
    "rename 1",
    "fsync 2",
    "unlink 0",
    "unlink 1",
]


def arm(monkeypatch, step, error):
    """Let the named step of a creation raise: ``fsync 1`` is the second fsync."""
    monkeypatch.delattr("fcntl.F_FULLFSYNC", raising=False)  # macOS would use it instead
    name, _, which = step.partition(" ")
    calls = {}

    def around(kind, function):
        def call(*args, **options):
            calls[kind] = calls.get(kind, -1) + 1
            if kind == name and calls[kind] == int(which):
                raise error
            return function(*args, **options)

        return call

    for kind, owner in {
        "open": Path,
        "rename": Path,
        "unlink": Path,
        "fsync": os,
        "write": os,
    }.items():
        monkeypatch.setattr(owner, kind, around(kind, getattr(owner, kind)))


@pytest.mark.parametrize("step", STEPS)
def test_crash_before_any_step_leaves_a_version_to_load(filled, folder, bodies, monkeypatch, step):
    with monkeypatch.context() as patch:
        arm(patch, step, Crash())
        with pytest.raises(Crash):
            CheckpointStore(folder, keep=3).commit(
                3, bodies.body(bodies.weights(3)), {"version": 3}
            )
    found = CheckpointStore(folder, keep=3).newest()
    durable = STEPS.index(step) > STEPS.index("rename 1")
    assert found.version == (3 if durable else 2)
    assert found.path.read_bytes() == bodies.weights(found.version)
    assert not [
        name for name in names(folder) if name.startswith("000004") or name.endswith(".tmp")
    ]
    # And the next one is written as if nothing had been.
    after = CheckpointStore(folder, keep=3)
    after.commit(found.version + 1, bodies.body(bodies.weights(9)), {})
    assert after.newest().path.read_bytes() == bodies.weights(9)
    assert len(names(folder)) == 6


@pytest.mark.parametrize("step", STEPS[: STEPS.index("rename 1") + 1])
def test_error_leaves_the_versions_before_intact_and_frees_the_space(
    filled, folder, bodies, monkeypatch, step
):
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with monkeypatch.context() as patch:
        arm(patch, step, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
        with pytest.raises(OSError, match="No space left"):
            filled.commit(3, bodies.body(bodies.weights(3)), {})
    assert {path: path.read_bytes() for path in folder.iterdir()} == before
    assert filled.newest().version == 2


def test_error_after_the_version_is_durable_keeps_it(filled, bodies, monkeypatch):
    with monkeypatch.context() as patch:
        arm(patch, "fsync 2", OSError(errno.EIO, os.strerror(errno.EIO)))
        with pytest.raises(OSError, match="Input/output error"):
            filled.commit(3, bodies.body(bodies.weights(3)), {})
    assert filled.newest().version == 3


def test_body_that_fails_leaves_the_versions_before_intact(filled, folder, bodies):
    def failing(write, _write_optimizer):
        write(memoryview(b"half"))
        raise RuntimeError("a bug")

    with pytest.raises(RuntimeError):
        filled.commit(3, failing, {})
    assert filled.newest().version == 2
    assert not list(folder.glob("*.tmp"))


def test_state_that_is_no_json_leaves_the_versions_before_intact(filled, bodies):
    with pytest.raises(ValueError, match="not JSON compliant"):
        filled.commit(3, bodies.body(bodies.weights(3)), {"loss": float("nan")})
    assert filled.newest().version == 2


def test_first_weights_are_adopted_byte_for_byte(versions, bodies):
    big = save(
        {"weight": np.arange(PIECE_BYTES // 2, dtype=np.float32)}, metadata={"made by": "somebody"}
    )
    assert len(big) > PIECE_BYTES
    stored = versions.adopt(
        StoredFile(bodies.checked(big), bodies.read_at(big)), len(big), {"version": 0}
    )
    assert stored.version == 0
    assert stored.path.read_bytes() == big
    assert stored.base == xxhash.xxh3_128_hexdigest(big)
    assert versions.newest() == stored


def test_first_weights_that_shrank_meanwhile_are_not_adopted(versions, bodies):
    data = bodies.weights()
    with pytest.raises(EOFError, match=f"end after {len(data) - 5} of {len(data)} bytes"):
        versions.adopt(StoredFile(bodies.checked(data), bodies.read_at(data[:-5])), len(data), {})
    assert versions.newest() is None
