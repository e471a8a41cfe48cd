"""Install FedCore into /opt/fedcore while an image is built.

There are two steps, so that the slow first one is cached if only code changes:

    install.py dependencies [--extra NAME ...] [--from-base PACKAGE ...]
    install.py package

The coordinator's image also has the runtime, which adds FedCore to a team's own image (see
fedcore/shipping/launcher.py). `install.py runtime`, between the two steps, downloads its wheels.

/opt/fedcore contains neither pip nor the build backend. Every package that is downloaded, those
that build included, must have a hash of requirements.lock, and no code of a package runs before.
The packages in --from-base must be in the base image, in versions that FedCore supports.
/etc/pip.conf, which the build may mount as a secret, configures the package sources.
"""

import argparse
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Collection
from pathlib import Path

TARGET = Path("/opt/fedcore")
TOOLS = Path("/opt/build-tools")
PACKAGE_LIST = TARGET / "sbom.cdx.json"
"""Python packages of the image, as CycloneDX."""
RUNTIME = TARGET / "runtime"
_GLIBC_MINORS = range(17, 29)
"""Wheels may need glibc 2.17 to 2.28, the oldest that the launcher accepts."""


def dependencies(extras: list[str], from_base: list[str]) -> None:
    """Create the environment and install the dependencies."""
    see_base = ["--system-site-packages"] if from_base else []
    _run(sys.executable, "-m", "venv", "--without-pip", *see_base, TARGET)
    _run(sys.executable, "-m", "venv", TOOLS)
    described = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))
    project = described["project"]
    _install(TOOLS, described["dependency-groups"]["images"])
    wanted = project["dependencies"] + [
        requirement for extra in extras for requirement in project["optional-dependencies"][extra]
    ]
    _install(TARGET, wanted, from_base)
    # Tests are a fifth of numpy.
    for tests in [
        path for path in TARGET.glob("lib/python*/site-packages/numpy/**/tests") if path.is_dir()
    ]:
        shutil.rmtree(tests)


def download_runtime(source: Path, wheels: Path, pythons: Collection[str] = ()) -> None:
    """Download pip, and FedCore's dependencies but NumPy, for these or all supported Pythons."""
    project = tomllib.loads((source / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    supported = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))
    locks = [
        locked(
            (source / "requirements.lock").read_text(encoding="utf-8"),
            project["dependencies"],
            without=["numpy"],
        ),
        (source / "images/runtime.lock").read_text(encoding="utf-8"),
    ]
    machine = platform.machine()
    platforms = [f"manylinux_2_{minor}_{machine}" for minor in reversed(_GLIBC_MINORS)]
    platforms.append(f"manylinux2014_{machine}")
    for python in pythons or supported:
        target = [f"--python-version={python}", *(f"--platform={name}" for name in platforms)]
        for lock in locks:
            _download(_for_python(lock, python), wheels, *target)


def _for_python(lock: str, python: str) -> str:
    """Return the entries of a lock that apply to a version of Python, without their markers.

    pip would evaluate the markers for the Python in which it runs.
    """
    from packaging.markers import Marker  # only `TOOLS` has it

    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    entries = []
    for entry in re.split(r"\n(?=\w)", lock):
        requirement, _, hashes = entry.partition("\\\n")
        pin, _, marker = requirement.partition(";")
        if not marker or Marker(marker).evaluate(environment):
            entries.append(f"{pin}\\\n{hashes}")
    return "\n".join(entries)


def package() -> None:
    """Build and install the core and its studies, and list all packages."""
    with tempfile.TemporaryDirectory() as folder:
        # The images serve gateways and sites too, unless the checkout has only the core.
        sources = [path for path in ("./", "./studies") if Path(path, "pyproject.toml").exists()]
        _pip("wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", folder, *sources)
        names = [wheel.name.partition("-")[0] for wheel in Path(folder).glob("*.whl")]
        _pip(
            "--python",
            TARGET / "bin/python",
            "install",
            "--no-deps",
            "--no-index",
            f"--find-links={folder}",
            *names,
        )
        if RUNTIME.exists():
            shutil.copytree(folder, RUNTIME / "wheels", dirs_exist_ok=True)
            (RUNTIME / "wheels").chmod(0o755)  # it has got the mode of the temporary folder
            shutil.copy("fedcore/shipping/launcher.py", RUNTIME)
    # Fail now if the base image lacks a library that wheels need, such as libstdc++.
    _run(TARGET / "bin/python", "-c", "import fedcore, numpy")
    _run(
        TOOLS / "bin/cyclonedx-py",
        "environment",
        "--output-reproducible",
        f"--output-file={PACKAGE_LIST}",
        TARGET / "bin/python",
    )


def locked(lock: str, requirements: list[str], without: Collection[str] = ()) -> str:
    """Return the entries of the lock for these requirements and for all that they may need, except
    for the packages in ``without``.

    Below each entry stands what needs it. That may be an extra which is not wanted here, so there
    can be a few entries too many.
    """
    entries = {
        entry: set(re.findall(r"^    #(?: via|  ) ([\w.-]+)$", entry, re.MULTILINE))
        for entry in re.split(r"\n(?=\w)", lock)
    }
    needed: set[str] = set()
    more = {_name(requirement) for requirement in requirements} - {*without}
    while more:
        needed |= more
        more = (
            {_name(entry) for entry, parents in entries.items() if parents & needed}
            - needed
            - {*without}
        )
    return "\n".join(entry for entry in entries if _name(entry) in needed)


def _install(environment: Path, requirements: list[str], from_base: Collection[str] = ()) -> None:
    """Download wheels, which pip compares with the hashes of the lock, and install from these
    alone.

    There are no wheels for the packages in ``from_base``, so pip fails if the base image's versions
    do not meet the requirements.
    """
    with tempfile.TemporaryDirectory() as folder:
        lock = Path("requirements.lock").read_text(encoding="utf-8")
        _download(locked(lock, requirements, from_base), Path(folder))
        # Without --isolated, pip's environment variables could add other folders of wheels.
        options = [
            "--isolated",
            "--no-index",
            f"--find-links={folder}",
            "--upgrade",
            "--upgrade-strategy=eager",
        ]
        _pip("--python", environment / "bin/python", "install", *options, *requirements)


def _download(entries: str, folder: Path, *options: str) -> None:
    """Download the wheels for entries of a lock."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".txt") as file:
        file.write(entries)
        file.flush()
        _pip(
            "download",
            "--require-hashes",
            "--no-deps",
            "--only-binary=:all:",
            f"--dest={folder}",
            f"--requirement={file.name}",
            *options,
        )


def _name(requirement: str) -> str:
    found = re.match(r"[A-Za-z0-9._-]+", requirement)
    return found[0].lower().replace("_", "-") if found else ""


def _pip(*arguments: str | Path) -> None:
    _run(
        TOOLS / "bin/python",
        "-m",
        "pip",
        "--no-cache-dir",
        "--disable-pip-version-check",
        "--quiet",
        *arguments,
    )


def _run(*arguments: str | Path) -> None:
    subprocess.run([str(word) for word in arguments], check=True)


def main() -> None:
    """Execute one step."""
    parser = argparse.ArgumentParser()
    steps = parser.add_subparsers(dest="step", required=True)
    step = steps.add_parser("dependencies")
    step.add_argument("--extra", nargs="*", default=[])
    step.add_argument("--from-base", nargs="*", default=[])
    steps.add_parser("runtime")
    steps.add_parser("package")
    arguments = parser.parse_args()
    if arguments.step == "dependencies":
        dependencies(arguments.extra, arguments.from_base)
    elif arguments.step == "runtime":
        download_runtime(Path(), RUNTIME / "wheels")
    else:
        package()


if __name__ == "__main__":
    main()
