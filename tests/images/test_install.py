"""How images get their packages: what they need, all with a hash of the lock."""

import hashlib
import re
import subprocess
import sys
import tomllib
import zipfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from images import install

ROOT = Path(__file__).parents[2]
LOCK = (ROOT / "requirements.lock").read_text()


def names(entries):
    return {line.partition("==")[0] for line in entries.splitlines() if line[:1].isalnum()}


def test_the_lock_has_what_a_package_needs_and_little_more():
    entries = install.locked(LOCK, ["typer>=0.15", "Kopf"])
    assert {"typer", "rich", "pygments", "kopf", "aiohttp", "multidict"} <= names(entries)
    assert not {"torch", "pytest", "hatchling", "numpy"} & names(entries)


def test_every_entry_has_a_hash():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    entries = install.locked(LOCK, [*project["project"]["dependencies"], *project["dependency-groups"]["images"]])
    assert "hatchling" in names(entries)
    assert all("--hash=sha256:" in entry for entry in re.split(r"\n(?=\w)", entries))


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    """An environment with pip: this one if it has it, because installing pip takes seconds."""
    if find_spec("pip") is not None and Path(sys.prefix, "bin/python").exists():
        return Path(sys.prefix)
    folder = tmp_path_factory.mktemp("tools")
    subprocess.run([sys.executable, "-m", "venv", folder], check=True)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("genuine", [True, False])
def test_a_wheel_with_another_hash_is_refused(tools, tmp_path, monkeypatch, genuine):
    wheel = tmp_path / "index" / "ours-1.0-py3-none-any.whl"
    wheel.parent.mkdir()
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("ours.py", "")
        archive.writestr("ours-1.0.dist-info/METADATA", "Metadata-Version: 2.1\nName: ours\nVersion: 1.0\n")
        archive.writestr("ours-1.0.dist-info/WHEEL", "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr("ours-1.0.dist-info/RECORD", "")
    digest = hashlib.sha256(wheel.read_bytes() if genuine else b"another file").hexdigest()
    (tmp_path / "requirements.lock").write_text(f"ours==1.0 \\\n    --hash=sha256:{digest}\n    # via fedcore-fl (pyproject.toml)\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(install, "TOOLS", tools)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(wheel.parent))
    target = tmp_path / "target"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", target], check=True)
    if not genuine:
        with pytest.raises(subprocess.CalledProcessError):
            install._install(target, ["ours>=1"])
    else:
        install._install(target, ["ours>=1"])
    assert bool(list(target.rglob("ours.py"))) is genuine
