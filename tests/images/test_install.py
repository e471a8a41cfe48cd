"""How images get their packages: what they need, all with a hash of the lock."""

import hashlib
import re
import subprocess
import sys
import tomllib
import zipfile
from contextlib import nullcontext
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
    entries = install.locked(
        LOCK, [*project["project"]["dependencies"], *project["dependency-groups"]["images"]]
    )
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


@pytest.fixture
def target(tools, tmp_path, monkeypatch):
    """An empty environment, with an empty index and lock in the current folder."""
    (tmp_path / "index").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(install, "TOOLS", tools)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "index"))
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "target"], check=True)
    return tmp_path / "target"


def publish(name, version, *, requires="", via="fedcore-fl (pyproject.toml)", genuine=True):
    """Add a wheel to the index, and return its entry for the lock."""
    wheel, info = Path(f"index/{name}-{version}-py3-none-any.whl"), f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n" + (
        f"Requires-Dist: {requires}\n" if requires else ""
    )
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(f"{name}.py", version)
        archive.writestr(f"{info}/METADATA", metadata)
        archive.writestr(
            f"{info}/WHEEL",
            "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        )
        archive.writestr(f"{info}/RECORD", "")
    digest = hashlib.sha256(wheel.read_bytes() if genuine else b"another file").hexdigest()
    return f"{name}=={version} \\\n    --hash=sha256:{digest}\n    # via {via}\n"


@pytest.mark.long
@pytest.mark.parametrize("genuine", [True, False])
def test_a_wheel_with_another_hash_is_refused(target, genuine):
    Path("requirements.lock").write_text(publish("ours", "1.0", genuine=genuine))
    with nullcontext() if genuine else pytest.raises(subprocess.CalledProcessError):
        install._install(target, ["ours>=1"])
    assert bool(list(target.rglob("ours.py"))) is genuine


@pytest.mark.long
@pytest.mark.parametrize(("needed", "suffices"), [("arrays>=1", True), ("arrays>=2", False)])
def test_a_package_of_the_base_image_is_never_replaced(target, needed, suffices):
    """A PyTorch that was built for one numpy cannot use the arrays of another."""
    Path("requirements.lock").write_text(publish("arrays", "1.0"))
    install._install(target, ["arrays"])
    Path("requirements.lock").write_text(
        publish("ours", "1.0", requires=needed) + publish("arrays", "2.0", via="ours")
    )
    with nullcontext() if suffices else pytest.raises(subprocess.CalledProcessError):
        install._install(target, ["ours"], from_base=["arrays"])
    assert [path.read_text() for path in target.rglob("arrays.py")] == ["1.0"]
    assert bool(list(target.rglob("ours.py"))) is suffices
