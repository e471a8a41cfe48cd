"""Build everything that a release consists of into dist/ (`make release`).
docs/development/publishing.md tells how to publish it.

    python hack/release/build.py [--downloads URL] [--without PART ...]
                                 [-- OPTIONS OF images/build.py]

======== ===================================================================================
packages wheels and source distributions of the core and of its studies
charts   the helm charts, as `helm push` takes them
plugin   `kubectl fedjob` as a program that needs no Python, and its manifest for krew
images   an OCI archive for each image, with the list of its Python packages (CycloneDX)
======== ===================================================================================

SHA256SUMS has the checksums of all files.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from images.build import IMAGES, version  # noqa: E402 - the path comes first

DIST = ROOT / "dist"
STUDIES = ROOT / "studies"
LOCK = f"--constraint={ROOT / 'requirements.lock'}"
PARTS = ("packages", "charts", "plugin", "images")
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
KREW = """\
apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: fedjob
spec:
  version: v{version}
  shortDescription: Submit and watch federated learning jobs
  description: |
    Follows the FederatedJobs of FedCore, explains why one waits or failed, and fetches logs and reports.
  platforms:
    - selector: {{matchLabels: {{os: linux, arch: {architecture}}}}}
      uri: {downloads}/{archive}
      sha256: {sha256}
      bin: kubectl-fedjob
"""  # noqa: E501


def build_packages() -> None:
    """Build a wheel and a source distribution of the core, and of its studies."""
    os.environ["FEDCORE_RELEASE"] = "1"  # PyPI refuses local versions
    for source in (ROOT, STUDIES):
        _run("uv", "build", "--quiet", "--out-dir", DIST, source)
    (DIST / ".gitignore").unlink(missing_ok=True)
    # PyPI accepts only Linux wheels whose tag names the C library that they need.
    for wheel in list(DIST.glob("*-linux_*.whl")):
        _run(
            "uv",
            "tool",
            "run",
            "--quiet",
            LOCK,
            "--with=patchelf",
            "auditwheel",
            "repair",
            f"--wheel-dir={DIST}",
            wheel,
        )
        wheel.unlink()


def build_charts() -> None:
    """Package all charts."""
    for chart in sorted(ROOT.glob("charts/*/Chart.yaml")):
        _run("helm", "package", chart.parent, "--destination", DIST)


def build_plugin(downloads: str) -> None:
    """Freeze `kubectl fedjob`, and write its manifest."""
    name = f"kubectl-fedjob-{version()}-linux-{ARCHITECTURE}.tar.gz"
    with tempfile.TemporaryDirectory() as folder:
        # An environment of its own, because PyInstaller packs all that it finds.
        python = Path(folder) / "environment/bin/python"
        _run("uv", "venv", "--quiet", f"--python={sys.executable}", python.parents[1])
        _run(
            "uv",
            "pip",
            "install",
            "--quiet",
            f"--python={python}",
            LOCK,
            f"{ROOT}[report,s3]",
            STUDIES,
            "pyinstaller",
        )
        script = Path(folder) / "kubectl-fedjob.py"
        script.write_text("from fedcore.cli.fedjob.main import main\n\nmain()\n", encoding="utf-8")
        # Subcommands are imported when they run, so PyInstaller does not see them.
        options = [
            "--log-level=ERROR",
            "--collect-all=fedcore",
            "--collect-all=fedcore_studies",
            "--copy-metadata=fedcore-fl",
            "--copy-metadata=fedcore-fl-studies",
            "--exclude-module=tkinter",
            "--onedir",
            "--noconfirm",
        ]
        places = [f"--{option}path={folder}/{option}" for option in ("dist", "work", "spec")]
        _run(python, "-m", "PyInstaller", *options, *places, script)
        # Krew cannot unpack symbolic links.
        with tarfile.open(DIST / name, "w:gz", dereference=True) as archive:
            for path in sorted(Path(folder, "dist/kubectl-fedjob").iterdir()):
                archive.add(path, path.name)
            archive.add(ROOT / "LICENSE", "LICENSE")
    checksum = hashlib.sha256((DIST / name).read_bytes()).hexdigest()
    manifest = KREW.format(
        version=version(),
        architecture=ARCHITECTURE,
        downloads=downloads,
        archive=name,
        sha256=checksum,
    )
    (DIST / "fedjob.yaml").write_text(manifest, encoding="utf-8")


def build_images(options: list[str]) -> None:
    """Build the images, and export them."""
    _run(sys.executable, ROOT / "images/build.py", *options)
    for name in [option for option in options if option in IMAGES] or IMAGES:
        reference = IMAGES[name].reference("localhost", version())
        file = reference.rpartition("/")[2].replace(":", "-")
        _run("buildah", "push", "--quiet", reference, f"oci-archive:{DIST}/{file}.tar:{reference}")
        if IMAGES[name].has_python:
            shutil.copy(ROOT / f"build/{file}.cdx.json", DIST)


def main() -> int:
    """Build the release and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage=argparse.SUPPRESS,
    )
    parser.add_argument(
        "--downloads",
        default="https://example.org/fedcore",
        help="where the archive of the plugin will be",
    )
    parser.add_argument(
        "--without", nargs="+", default=[], choices=PARTS, help="leave something out"
    )
    parser.add_argument(
        "images",
        nargs="*",
        metavar="OPTION",
        help="after --: options of images/build.py, and names of images",
    )
    arguments = parser.parse_args()
    parts = [part for part in PARTS if part not in arguments.without]
    needed = {"packages": "uv", "charts": "helm", "images": "buildah"}
    if missing := [
        program for part, program in needed.items() if part in parts and not shutil.which(program)
    ]:
        print(f"not installed: {', '.join(missing)}", file=sys.stderr)
        return 1
    shutil.rmtree(DIST, ignore_errors=True)
    DIST.mkdir()
    build = {
        "packages": build_packages,
        "charts": build_charts,
        "plugin": lambda: build_plugin(arguments.downloads.rstrip("/")),
        "images": lambda: build_images(arguments.images),
    }
    try:
        for part in parts:
            build[part]()
    except subprocess.CalledProcessError as error:
        print(f"`{' '.join(map(str, error.cmd))}` ended with {error.returncode}", file=sys.stderr)
        return 1
    files = sorted(DIST.iterdir())
    sums = "".join(f"{_checksum(path)}  {path.name}\n" for path in files)
    (DIST / "SHA256SUMS").write_text(sums, encoding="utf-8")
    print(
        "".join(f"dist/{path.name}  {path.stat().st_size / 1e6:.1f} MB\n" for path in files), end=""
    )
    return 0


def _checksum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _run(*command: str | Path) -> None:
    subprocess.run(list(map(str, command)), check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    sys.exit(main())
