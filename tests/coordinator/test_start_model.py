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
    """Run the sender and the receiver with TLS, and return the copy. ``first`` comes before it."""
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
        await asyncio.wait_for(receiving, HANG_SECONDS)

    asyncio.run(scenario())
    return copy


def test_a_model_is_never_held_in_memory(tmp_path, model):
    model.write_bytes(bytes(range(256)) * 2**18)  # 64 MiB
    sha256 = hash_file(model)
    tracemalloc.start()
    try:
        copy = transfer(tmp_path, sha256)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert hash_file(copy) == sha256
    assert peak_bytes < 16 * 2**20


def test_another_model_is_refused_and_leaves_nothing(tmp_path, model):
    with pytest.raises(StartupError, match=f"SHA-256 {hash_file(model)}, not {'0' * 64}"):
        transfer(tmp_path, "0" * 64)
    assert list(tmp_path.glob("*start*")) == []


@pytest.mark.parametrize("linked", ["run", "run/model.safetensors"])
def test_no_link_is_followed(tmp_path, model, linked):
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

    assert transfer(tmp_path, sha256, first=disturb).read_bytes() == model.read_bytes()
