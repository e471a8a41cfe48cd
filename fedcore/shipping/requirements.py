"""The packages that a project needs: read them from its folder, find those that an image lacks, and
install these.
"""

from __future__ import annotations

import os
import re
import site
import subprocess
import sys
import sysconfig
import tomllib
import venv
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from packaging.requirements import InvalidRequirement, Requirement

from fedcore.shipping.errors import InstallError, ProjectError
from fedcore.spec.sections.task import REQUIREMENT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.shipping.index import PackageIndex

_DISTRIBUTION = "fedcore-fl"
_COMMENT = re.compile(r"(^|\s)#.*")
_INCLUDE = re.compile(r"(?:-r|--requirement[=\s])\s*(.+)")


def read_requirements(folder: Path) -> list[str]:
    """Return the requirements in a folder's requirements.txt, or else the dependencies in its
    pyproject.toml.

    Raises
    ------
    ProjectError
        A file cannot be read, or has something other than names and versions, such as a URL or an
        option of pip.
    """
    text, project = folder / "requirements.txt", folder / "pyproject.toml"
    lines = (
        _lines(text, ()) if text.exists() else _dependencies(project) if project.exists() else ()
    )
    return list(dict.fromkeys(_checked(where, line) for where, line in lines))


def _lines(path: Path, including: tuple[Path, ...]) -> Iterator[tuple[Path, str]]:
    """Yield the lines of a requirements file and of those that it includes, each with its file."""
    if path.resolve() in including:
        raise ProjectError(f"{path} includes itself")
    for raw in _read(path).replace("\\\n", " ").splitlines():
        line = _COMMENT.sub("", raw).strip()
        if included := _INCLUDE.fullmatch(line):
            yield from _lines(path.parent / included[1], (*including, path.resolve()))
        elif line:
            yield path, line


def _dependencies(path: Path) -> Iterator[tuple[Path, str]]:
    try:
        described = tomllib.loads(_read(path))
    except tomllib.TOMLDecodeError as error:
        raise ProjectError(f"{path} is not TOML: {error}") from error
    project = described.get("project", {})
    if "dependencies" not in project and (
        "dependencies" in project.get("dynamic", ())
        or "dependencies" in described.get("tool", {}).get("poetry", {})
    ):
        raise ProjectError(
            f"{path} does not list its dependencies in project.dependencies; list them there or "
            "in requirements.txt"
        )
    return ((path, str(line)) for line in project.get("dependencies", ()))


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ProjectError(f"cannot read {path}: {error}") from error


def _checked(where: Path, line: str) -> str:
    try:
        text = str(Requirement(line))
    except InvalidRequirement:
        text = ""
    if not re.fullmatch(REQUIREMENT, text):
        shown = re.sub(r"//[^/\s]*@", "//...@", " ".join(line.split()))  # without a password
        raise ProjectError(
            f'{where}: cannot install "{shown}" on a cluster; allowed: names with versions, such '
            "as scikit-learn>=1.5, which come from the "
            "administrator's index. For URLs, paths, hashes and other pip options, build an image"
        )
    return text


def missing_requirements(requirements: Sequence[str]) -> list[str]:
    """Return the requirements that the installed packages do not satisfy.

    Raises
    ------
    ProjectError
        A requirement is invalid.
    """
    try:
        return [text for text in requirements if not _is_satisfied(Requirement(text), "", set())]
    except InvalidRequirement as error:
        raise ProjectError(f"invalid requirement: {error}") from error


def _is_satisfied(requirement: Requirement, extra: str, seen: set[tuple[str, str]]) -> bool:
    """Return whether a requirement of an extra, "" for none, is installed with the packages of its
    own extras.
    """
    if requirement.marker is not None and not requirement.marker.evaluate({"extra": extra}):
        return True
    try:
        installed = metadata.distribution(requirement.name)
    except metadata.PackageNotFoundError:
        return False
    extras = [name for name in requirement.extras if (requirement.name, name) not in seen]
    seen.update((requirement.name, name) for name in extras)
    return requirement.specifier.contains(installed.version, prereleases=True) and all(
        _is_satisfied(Requirement(text), name, seen)
        for name in extras
        for text in installed.requires or ()
    )


def install(requirements: Sequence[str], index: PackageIndex, environment: Path) -> Path:
    """Create a virtual environment on top of the installed packages, install what it lacks from an
    index, and return its Python.

    Only wheels are installed, because images have no compiler. pip's output goes to stderr.

    Raises
    ------
    InstallError
        The image's Python cannot create environments, or pip has failed.
    """
    try:
        venv.create(environment, symlinks=True, with_pip=find_spec("pip") is None)
    except (subprocess.CalledProcessError, SystemExit) as error:
        # Without ensurepip, Debian's venv exits.
        raise InstallError(
            "the image has neither pip nor ensurepip; build an image with the requirements"
        ) from error
    # Unlike `pip install --target`, this lets pip see the image's packages, so it does not download
    # PyTorch again.
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    (packages / "image.pth").write_text(
        "".join(f"import site; site.addsitedir({path!r})\n" for path in site.getsitepackages()),
        "utf-8",
    )
    python = environment / "bin/python"
    options = [
        "--isolated",
        "--no-input",
        "--no-cache-dir",
        "--disable-pip-version-check",
        "--only-binary=:all:",
        f"--index-url={index.url}",
    ]
    if index.url.startswith("http://"):
        options.append(f"--trusted-host={index.url.split('/')[2]}")
    # With FedCore among the requirements, pip neither replaces it nor installs versions that it
    # cannot work with.
    own = f"{_DISTRIBUTION}=={metadata.version(_DISTRIBUTION)}"
    with TemporaryDirectory(dir=environment) as private:
        netrc, log = Path(private, "netrc"), Path(private, "log")
        netrc.write_text(index.netrc, "utf-8")
        log.touch()
        done = subprocess.run(
            [
                str(python),
                "-I",
                "-m",
                "pip",
                "install",
                *options,
                f"--log={log}",
                "--",
                own,
                *requirements,
            ],
            cwd=environment,
            env={**os.environ, "NETRC": str(netrc)},
            stdout=sys.stderr,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            check=False,
        )
        print(done.stderr, end="", file=sys.stderr)
        if done.returncode != 0:
            raise InstallError(
                "pip cannot install the requirements: "
                f"{_explain(done, log.read_text('utf-8', 'replace'), index)}"
            )
    return python


def _explain(done: subprocess.CompletedProcess[str], log: str, index: PackageIndex) -> str:
    """Return why pip has failed.

    If the index denies access, pip says that a package was not found, and only its log has the
    cause.
    """
    if denied := re.search(r"\b(40[13]) Client Error", log):
        source = "the Secret that the chart's jobs.projects.index.secret names"
        if index.netrc:
            return (
                f"the package index refuses the credentials (HTTP {denied[1]}); they may have "
                f"expired, so renew {source}"
            )
        return (
            f"the package index needs credentials (HTTP {denied[1]}); this namespace must have "
            f"{source}"
        )
    if "Retrying (" in done.stderr:
        return "the package index does not answer"
    error = re.search(r"^ERROR: (.*)", done.stderr, re.MULTILINE)
    return f"exit code {done.returncode}" if error is None else error[1]
