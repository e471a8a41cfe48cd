"""Push the images of a release, and build its other files into dist/ (`make release`).

    python -m hack.release.build --registry REGISTRY --repository-url URL [--git-tag TAG]
                                 [-- OPTIONS OF images/build.py]

dist/ gets the wheels and source distributions, the charts with the digests of the images,
`kubectl fedjob` as a program that needs no Python, the Python packages of each image (CycloneDX),
and the release's notes. SHA256SUMS has the checksums of all these files.
"""

from __future__ import annotations

import argparse
import functools
import hashlib
import json
import operator
import os
import platform
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

from hack.release.commands import DIST, LOCK, ROOT, ReleaseError, require_programs, run
from hack.release.staging import Destination, git_tag, pin_chart, release_notes, stage
from images.build import CHART_VALUES, IMAGES, chart_image, package_list_path, version

ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
_BUILD_TIME = "1767225600"
"""Time of the files in the packages: the start of 2026, in seconds since 1970."""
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


def push_images(registry: str, options: list[str]) -> dict[str, str]:
    """Build and push the images, and return ``TAG@DIGEST`` for each that a chart can name."""
    with tempfile.TemporaryDirectory() as folder:
        values_file = Path(folder) / "values.json"
        push = [f"--registry={registry}", "--push", f"--values={values_file}"]
        run(sys.executable, ROOT / "images/build.py", *push, *options)
        values = json.loads(values_file.read_text(encoding="utf-8"))

    built = [option for option in options if option in IMAGES] or list(IMAGES)
    for name in built:
        if IMAGES[name].has_python:
            shutil.copy(package_list_path(IMAGES[name].reference(registry, version())), DIST)

    tags = {}
    for name, path in CHART_VALUES.items():
        variant = chart_image(name, built)
        if variant is not None:
            digest = functools.reduce(operator.getitem, path, values)["digest"]
            tag = IMAGES[variant].reference(registry, version()).rpartition(":")[2]
            tags[f"fedcore-{name}"] = f"{tag}@{digest}"
    return tags


def build_packages(source: Path) -> None:
    """Build a wheel and a source distribution of the core, and of its studies."""
    os.environ["FEDCORE_RELEASE"] = "1"  # PyPI refuses local versions
    # A second attempt must build the same bytes, since an index lets no file be replaced.
    os.environ.setdefault("SOURCE_DATE_EPOCH", _BUILD_TIME)
    for package in (source, source / "studies"):
        run("uv", "build", "--quiet", "--out-dir", DIST, package)
    (DIST / ".gitignore").unlink(missing_ok=True)

    # PyPI accepts only Linux wheels whose tag names the C library that they need.
    auditwheel = ["uv", "tool", "run", "--quiet", LOCK, "--with=patchelf", "auditwheel"]
    for wheel in list(DIST.glob("*-linux_*.whl")):
        run(*auditwheel, "repair", f"--wheel-dir={DIST}", wheel)
        wheel.unlink()


def build_charts(source: Path, destination: Destination, image_tags: dict[str, str]) -> None:
    """Package all charts, with the pushed images as their defaults."""
    for chart in sorted(source.glob("charts/*/Chart.yaml")):
        pin_chart(chart.parent, destination, image_tags)
        run("helm", "package", chart.parent, "--destination", DIST)


def build_plugin(source: Path, downloads: str) -> None:
    """Freeze `kubectl fedjob`, and write its manifest."""
    name = f"kubectl-fedjob-{version()}-linux-{ARCHITECTURE}.tar.gz"
    with tempfile.TemporaryDirectory() as folder:
        # An environment of its own, because PyInstaller packs all that it finds.
        python = Path(folder) / "environment/bin/python"
        run("uv", "venv", "--quiet", f"--python={sys.executable}", python.parents[1])
        run(
            "uv",
            "pip",
            "install",
            "--quiet",
            f"--python={python}",
            LOCK,
            f"{source}[report,s3]",
            source / "studies",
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
        run(python, "-m", "PyInstaller", *options, *places, script)
        # Krew cannot unpack symbolic links.
        with tarfile.open(DIST / name, "w:gz", dereference=True) as archive:
            for path in sorted(Path(folder, "dist/kubectl-fedjob").iterdir()):
                archive.add(path, path.name)
            archive.add(source / "LICENSE", "LICENSE")
    manifest = KREW.format(
        version=version(),
        architecture=ARCHITECTURE,
        downloads=downloads,
        archive=name,
        sha256=_checksum(DIST / name),
    )
    (DIST / "fedjob.yaml").write_text(manifest, encoding="utf-8")


def build_release(destination: Destination, image_options: list[str]) -> None:
    """Push the images, and fill dist/."""
    require_programs("git", "helm", "uv")
    notes = release_notes(destination)
    shutil.rmtree(DIST, ignore_errors=True)
    DIST.mkdir()

    image_tags = push_images(destination.registry, image_options)
    with tempfile.TemporaryDirectory() as folder:
        source = Path(folder)
        stage(source, destination)
        # The source distribution has the charts. So it comes before they get the digests, which
        # differ in a second attempt.
        build_packages(source)
        build_charts(source, destination, image_tags)
        build_plugin(source, destination.downloads_url)
    (DIST / "NOTES.md").write_text(notes, encoding="utf-8")

    # This file is written last, so `make publish` knows that dist/ is complete.
    files = sorted(DIST.iterdir())
    sums = "".join(f"{_checksum(path)}  {path.name}\n" for path in files)
    (DIST / "SHA256SUMS").write_text(sums, encoding="utf-8")
    for path in files:
        print(f"dist/{path.name}  {path.stat().st_size / 1e6:.1f} MB")


def _checksum(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def main(arguments: list[str]) -> int:
    """Build the release and return the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage=argparse.SUPPRESS,
    )
    parser.add_argument("--registry", required=True, help="prefix of the images")
    parser.add_argument("--repository-url", required=True, help="the repository on GitHub")
    parser.add_argument("--git-tag", default=git_tag(), help="it must be %(default)s")
    parser.add_argument(
        "image_options",
        nargs="*",
        metavar="OPTION",
        help="after --: options of images/build.py, and names of images",
    )
    options = parser.parse_args(arguments)
    if options.git_tag != git_tag():
        parser.error(f"the tag is {options.git_tag}, but fedcore/version.py has {version()}")
    destination = Destination(options.registry, options.repository_url.rstrip("/"))
    try:
        build_release(destination, options.image_options)
    except ReleaseError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
