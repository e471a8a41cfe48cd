"""A project's archive: the same files give the same bytes, credentials stay behind, and only what
was packed is unpacked.
"""

import hashlib
import io
import os
import random
import tarfile

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from fedcore.shipping import archive
from fedcore.shipping.archive import pack, unpack
from fedcore.shipping.errors import ProjectError

FILES = {"task.py": b"x = 1\n", "data/größe.csv": b"a,b\n", "a/" + "long" * 40 + "/empty": b""}


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return [folder / name for name in files]


def test_files_and_executable_bits_arrive(tmp_path):
    files = write(tmp_path / "from", FILES)
    files[0].chmod(0o4700)
    files[1].chmod(0o400)
    packed = pack(tmp_path / "from", files)
    unpack(packed.data, packed.sha256, tmp_path / "to")
    assert {name: (tmp_path / "to" / name).read_bytes() for name in packed.names} == FILES
    assert [(tmp_path / "to" / name).stat().st_mode & 0o7777 for name in FILES] == [
        0o755,
        0o644,
        0o644,
    ]


def test_only_names_and_contents_decide_the_bytes(tmp_path):
    first = pack(tmp_path / "a", write(tmp_path / "a", FILES))
    files = write(tmp_path / "b", FILES)
    os.utime(files[0], (1, 1))
    files[1].chmod(0o600)
    assert pack(tmp_path / "b", reversed(files)).data == first.data
    assert first.data[4:8] == bytes(4), "gzip's header has no time"
    files[0].write_bytes(b"x = 2\n")
    assert pack(tmp_path / "b", files).sha256 != first.sha256


def test_credentials_are_left_out_by_name_and_by_content(tmp_path):
    key = Ed25519PrivateKey.generate().private_bytes(
        Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()
    )
    secrets = {
        "prod.env": b"A=1",
        "keys/Site.KEY": b"0f",
        "worker-0.token": b"t",
        "account.json": b'{"key": "' + key + b'"}',
    }
    kept = {"tokenizer.json": b"{}", "kubeconfig.py": b"", "ca.pem": b"-----BEGIN CERTIFICATE-----"}
    files = write(tmp_path, secrets | kept)
    (tmp_path / "settings").symlink_to("prod.env")
    packed = pack(tmp_path, [*files, tmp_path / "settings"])
    assert (set(packed.names), set(packed.secrets)) == (set(kept), {*secrets, "settings"})
    with tarfile.open(fileobj=io.BytesIO(packed.data)) as tar:
        assert set(tar.getnames()) == set(kept)


def test_the_limit_applies_after_compression_and_names_the_largest_files(tmp_path, monkeypatch):
    files = write(
        tmp_path,
        {"task.py": b"x", "zeros": bytes(3 * 2**20), "noise": random.Random(0).randbytes(2**20)},
    )
    assert len(pack(tmp_path, files[:2]).data) < 10_000
    with pytest.raises(
        ProjectError,
        match=r"may have 1 MiB after compression.*zeros \(3 MiB\), noise \(1 MiB\).*build an image",
    ):
        pack(tmp_path, files)
    packed = pack(tmp_path, files[:2])
    monkeypatch.setattr(archive, "MAX_UNPACKED_BYTES", 2**20)
    with pytest.raises(ProjectError, match="has 3 MiB of files"):
        pack(tmp_path, files[:2])
    with pytest.raises(ProjectError, match="more than 1 MiB of files"):
        unpack(packed.data, packed.sha256, tmp_path / "to")


def test_other_bytes_are_not_unpacked(tmp_path):
    packed = pack(tmp_path, write(tmp_path, FILES))
    with pytest.raises(ProjectError, match=f"digest {packed.sha256[:12]}, not 000000000000"):
        unpack(packed.data, "0" * 64, tmp_path / "to")
    assert not (tmp_path / "to").exists()
    with pytest.raises(ProjectError, match="is damaged"):
        unpack(b"text", hashlib.sha256(b"text").hexdigest(), tmp_path / "to")


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("../up", tarfile.REGTYPE),
        ("{}/up", tarfile.REGTYPE),
        ("link", tarfile.SYMTYPE),
        ("link", tarfile.LNKTYPE),
    ],
)
def test_only_regular_files_below_the_root_are_unpacked(tmp_path, name, kind):
    buffer, member = io.BytesIO(), tarfile.TarInfo(name.format(tmp_path))
    member.type = kind
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        tar.addfile(member)
    with pytest.raises(ProjectError, match="only regular files below its root"):
        unpack(buffer.getvalue(), hashlib.sha256(buffer.getvalue()).hexdigest(), tmp_path / "to")
    assert not list(tmp_path.iterdir())
