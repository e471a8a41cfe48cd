"""A model gets from a volume to the coordinator: unchanged, in pieces, and never through a link."""

import asyncio
import http.client
import ssl
import tracemalloc
from argparse import Namespace

import pytest

from fedcore._util.files.fingerprint import hash_file
from fedcore.coordinator.errors import StartupError
from fedcore.coordinator.start_model import sender
from fedcore.coordinator.start_model.receiver import receive_model
from fedcore.protocol.agreed_values import AgreedValues
from fedcore.protocol.events import ValuesAgreed
from support.limits import HANG_SECONDS
from support.ports import free_port
from support.tls import certificate_files
from support.waiting import eventually_async


@pytest.fixture
def model(tmp_path):
    file = tmp_path / "volume/run/model.safetensors"
    file.parent.mkdir(parents=True)
    file.write_bytes(b"marker" * 1000)
    return file


def transfer(tmp_path, sha256, *, first=lambda _port, _certificate: None):
    """Run the sender and the receiver with TLS, after ``first``; return the copy and its values."""
    files = certificate_files(tmp_path / "tls")
    port = free_port()
    copy = tmp_path / "start.safetensors"
    arguments = [
        f"--volume={tmp_path / 'volume'}",
        "--file=run/model.safetensors",
        f"--sha256={sha256}",
        "--host=127.0.0.1",
        f"--port={port}",
        f"--certificate={files.cert.read_text()}",
    ]

    def is_listening():
        try:
            sender._connect(Namespace(host="127.0.0.1", port=port, certificate="")).close()
        except ConnectionRefusedError:
            return False
        return True

    async def scenario():
        receiving = asyncio.create_task(
            receive_model("127.0.0.1", port, files.serving, copy, sha256)
        )
        await eventually_async(is_listening)
        await asyncio.to_thread(first, port, files.cert.read_text())
        await asyncio.to_thread(sender.main, arguments)
        return await asyncio.wait_for(receiving, HANG_SECONDS)

    return copy, asyncio.run(scenario())


@pytest.mark.integration
def test_a_model_is_never_held_in_memory(tmp_path, model):
    model.write_bytes(bytes(range(256)) * 2**18)  # 64 MiB
    sha256 = hash_file(model)
    tracemalloc.start()
    try:
        copy, _ = transfer(tmp_path, sha256)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert hash_file(copy) == sha256
    assert peak_bytes < 16 * 2**20


@pytest.mark.parametrize("is_in_model", [False, True])
def test_the_last_values_come_along_unless_the_model_has_them(tmp_path, model, is_in_model):
    first = AgreedValues(hashes={"classes": 16 * "0"}, is_in_model=False)
    last = AgreedValues(hashes={"classes": 16 * "1"}, is_in_model=is_in_model)
    lines = [ValuesAgreed(agreed=values).to_line() for values in (first, last)]
    model.with_name("events.jsonl").write_bytes(b"".join(lines))
    _, received = transfer(tmp_path, hash_file(model))
    assert received == (None if is_in_model else last)


def test_too_many_values_are_refused_unread(tmp_path, model):
    sha256 = hash_file(model)

    def announce(port, certificate):
        options = Namespace(host="127.0.0.1", port=port, certificate=certificate, sha256=sha256)
        with pytest.raises(http.client.HTTPException, match="413"):
            sender._request(options, "PUT", b"", 8 * 2**20 + 1, "/agreed")

    _, values = transfer(tmp_path, sha256, first=announce)
    assert values is None


def test_another_model_is_refused_and_leaves_nothing(tmp_path, model):
    with pytest.raises(StartupError, match=f"SHA-256 {hash_file(model)}, not {'0' * 64}"):
        transfer(tmp_path, "0" * 64)
    assert list(tmp_path.glob("*start*")) == []


@pytest.mark.parametrize("linked", ["run", "run/model.safetensors", "run/events.jsonl"])
def test_no_link_is_followed(tmp_path, model, linked):
    model.with_name("events.jsonl").touch()
    sha256 = hash_file(model)
    link = tmp_path / "volume" / linked
    link.symlink_to(link.rename(tmp_path / "outside"))
    assert hash_file(model) == sha256
    with pytest.raises(StartupError, match=r"on the earlier job's volume: .*link"):
        transfer(tmp_path, sha256)


def test_strangers_and_a_broken_upload_do_not_end_the_wait(tmp_path, model):
    sha256 = hash_file(model)

    def disturb(port, certificate):
        address = {"host": "127.0.0.1", "port": port}
        stranger = Namespace(**address, certificate=certificate, sha256="0" * 64)
        with pytest.raises(http.client.HTTPException, match="404"):
            sender._request(stranger, "POST", b"marker", 6)

        broken = sender._connect(stranger)
        broken.request("PUT", f"/{sha256}", b"mark", {"Content-Length": "6000"})
        broken.close()

        # A sender trusts only the certificate that it was given.
        other = certificate_files(tmp_path / "other").cert.read_text()
        with pytest.raises(ssl.SSLCertVerificationError):
            sender._connect(Namespace(**address, certificate=other))

    copy, _ = transfer(tmp_path, sha256, first=disturb)
    assert copy.read_bytes() == model.read_bytes()
