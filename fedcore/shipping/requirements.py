"""Read the packages that a project needs, find those that an image lacks, and install them."""

from __future__ import annotations

import re
import ssl
import subprocess
import sys
import tomllib
from contextlib import suppress
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from packaging.requirements import InvalidRequirement, Requirement

from fedcore._util.installation import DISTRIBUTION
from fedcore.shipping.errors import InstallError, ProjectError
from fedcore.shipping.launcher import CONSTRAINTS, create_environment, pip_variables
from fedcore.spec.sections.task import REQUIREMENT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore.shipping.package_index import PackageIndex

_COMMENT = re.compile(r"(^|\s)#.*")
_INCLUDE = re.compile(r"(?:-r|--requirement[=\s])\s*(.+)")


def read_requirements(folder: Path) -> list[str]:
    """Return the requirements in a folder's requirements.txt, or else in its pyproject.toml.

    Raises
    ------
    ProjectError
        A file cannot be read, or has something other than names and versions, such as a URL or an
        option of pip.
    """
    if (folder / "requirements.txt").exists():
        lines = _requirement_lines(folder / "requirements.txt", including=())
    elif (folder / "pyproject.toml").exists():
        lines = _project_dependencies(folder / "pyproject.toml")
    else:
        return []
    requirements = [_normalize(line, path) for path, line in lines]
    return list(dict.fromkeys(requirements))  # without duplicates, in order


def _requirement_lines(path: Path, including: tuple[Path, ...]) -> Iterator[tuple[Path, str]]:
    """Yield the lines of a requirements file and of those that it includes, each with its file.

    ``including`` are the files through which this one was reached.
    """
    if path.resolve() in including:
        raise ProjectError(f"{path} includes itself")
    text = _read(path).replace("\\\n", " ")  # a backslash continues a line
    for raw_line in text.splitlines():
        line = _COMMENT.sub("", raw_line).strip()
        include = _INCLUDE.fullmatch(line)
        if include:
            yield from _requirement_lines(path.parent / include[1], (*including, path.resolve()))
        elif line:
            yield path, line


def _project_dependencies(path: Path) -> Iterator[tuple[Path, str]]:
    """Yield the dependencies in a pyproject.toml, each with that file."""
    try:
        settings = tomllib.loads(_read(path))
    except tomllib.TOMLDecodeError as error:
        raise ProjectError(f"{path} is not TOML: {error}") from error
    project = settings.get("project", {})
    if "dependencies" in project:
        for line in project["dependencies"]:
            yield path, str(line)
        return

    # Refuse dependencies that only a build tool can read, or the project would seem to have none.
    is_dynamic = "dependencies" in project.get("dynamic", ())
    if is_dynamic or "dependencies" in settings.get("tool", {}).get("poetry", {}):
        raise ProjectError(
            f"{path} does not list its dependencies in project.dependencies; "
            "list them there or in requirements.txt"
        )


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ProjectError(f"cannot read {path}: {error}") from error


def _normalize(line: str, path: Path) -> str:
    """Return a line of a file as a requirement, or raise `ProjectError` if it is anything else."""
    with suppress(InvalidRequirement):
        requirement = str(Requirement(line))
        if re.fullmatch(REQUIREMENT, requirement):
            return requirement
    without_password = re.sub(r"//[^/\s]*@", "//...@", " ".join(line.split()))
    raise ProjectError(
        f'{path}: cannot install "{without_password}" on a cluster; '
        "allowed: names with versions, such as scikit-learn>=1.5, "
        "which come from the administrator's index. "
        "For URLs, paths, hashes and other pip options, build an image"
    )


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


def installed_versions(requirements: Sequence[str]) -> dict[str, str]:
    """Return the version of each required package that is installed, by the package's name."""
    versions = {}
    for text in requirements:
        with suppress(InvalidRequirement, metadata.PackageNotFoundError):
            name = Requirement(text).name
            versions[name] = metadata.version(name)
    return versions


def _is_satisfied(requirement: Requirement, extra: str, seen: set[tuple[str, str]]) -> bool:
    """Return whether a requirement is installed, with the packages of the extras that it names.

    ``extra`` is the extra of another package for which it is checked, or "". ``seen`` collects the
    packages and extras that have been checked, because extras can require each other.
    """
    if requirement.marker is not None and not requirement.marker.evaluate({"extra": extra}):
        return True  # it does not apply to this platform or this extra
    try:
        installed = metadata.distribution(requirement.name)
    except metadata.PackageNotFoundError:
        return False
    if not requirement.specifier.contains(installed.version, prereleases=True):
        return False

    new_extras = [name for name in requirement.extras if (requirement.name, name) not in seen]
    seen.update((requirement.name, name) for name in new_extras)
    for name in new_extras:
        for dependency in installed.requires or ():
            if not _is_satisfied(Requirement(dependency), name, seen):
                return False
    return True


def install(requirements: Sequence[str], index: PackageIndex, environment: Path) -> Path:
    """Install requirements into a new virtual environment, and return its Python.

    The environment also sees the image's packages, so only what they lack comes from the index.
    pip's output goes to stderr.

    Raises
    ------
    InstallError
        The image's Python cannot create environments, or pip has failed.
    """
    python = _create_environment(environment)
    # With FedCore among the requirements, pip neither replaces it nor installs versions that it
    # cannot work with.
    fedcore = f"{DISTRIBUTION}=={metadata.version(DISTRIBUTION)}"
    with TemporaryDirectory(dir=environment) as private_folder:
        netrc = Path(private_folder, "netrc")
        netrc.write_text(index.netrc, "utf-8")
        log = Path(private_folder, "log")
        log.touch()
        command = [str(python), "-I", "-m", "pip", "install", *_pip_options(index), f"--log={log}"]
        variables = {**pip_variables(), "NETRC": str(netrc)}
        if index.ca:
            authorities = Path(private_folder, "ca.crt")
            authorities.write_text(_trusted_certificates(index), "utf-8")
            # Unlike pip's --cert, this also wins over a bundle that the image names.
            variables["REQUESTS_CA_BUNDLE"] = str(authorities)
        result = subprocess.run(
            [*command, "--", fedcore, *requirements],
            cwd=environment,
            env=variables,
            stdout=sys.stderr,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            check=False,
        )
        print(result.stderr, end="", file=sys.stderr)
        if result.returncode != 0:
            cause = _explain_pip_failure(result, log.read_text("utf-8", "replace"), index)
            raise InstallError(f"pip cannot install the requirements: {cause}")
    return python


def _trusted_certificates(index: PackageIndex) -> str:
    """Return the index's authority and those of the system, since files may be on other hosts."""
    system = ssl.create_default_context().get_ca_certs(binary_form=True)
    return "\n".join([index.ca, *map(ssl.DER_cert_to_PEM_cert, system)])


def _create_environment(environment: Path) -> Path:
    """Create a virtual environment with pip on top of the image's packages; return its Python."""
    python = create_environment(environment)
    # FedCore's own images have no pip. In any other image, the launcher has provided one.
    if find_spec("pip") is None:
        added = subprocess.run([python, "-I", "-m", "ensurepip"], capture_output=True, check=False)
        if added.returncode != 0:
            raise InstallError(
                "the image has neither pip nor ensurepip; build an image with the requirements"
            )
    return python


def _pip_options(index: PackageIndex) -> list[str]:
    options = [
        "--isolated",
        "--no-input",
        "--no-cache-dir",
        "--disable-pip-version-check",
        "--only-binary=:all:",  # images have no compiler
        f"--index-url={index.url}",
    ]
    # In a team's image, the launcher has listed the packages that must stay as they are.
    constraints = Path(sys.prefix, CONSTRAINTS)
    if constraints.exists():
        options.append(f"--constraint={constraints}")
    # pip ignores an index without TLS unless its host is trusted.
    if index.url.startswith("http://"):
        options.append(f"--trusted-host={urlsplit(index.url).netloc}")
    return options


def _explain_pip_failure(
    result: subprocess.CompletedProcess[str], log: str, index: PackageIndex
) -> str:
    """Return why pip has failed. Nothing but its texts tells the causes apart."""
    # If the index denies access, pip says that a package was not found. Only its log has the cause.
    denied = re.search(r"\b(?P<status>40[13]) Client Error", log)
    if denied:
        status = f"HTTP {denied['status']}"
        source = "the Secret that the chart's jobs.projects.index.secret names"
        if index.netrc:
            return (
                f"the package index refuses the credentials ({status}); "
                f"they may have expired, so renew {source}"
            )
        return f"the package index needs credentials ({status}); this namespace must have {source}"
    if "CERTIFICATE_VERIFY_FAILED" in result.stderr:
        return (
            "the package index's certificate is not trusted; add its CA as ca.crt to the Secret in "
            "jobs.projects.index.secret"
        )
    if "Retrying (" in result.stderr:
        return "the package index does not answer"
    kept = re.search(r"The user requested \(constraint\) (\S+)===(\S+)", log)
    if kept:
        return (
            f"they need another version of {kept[1]} than the image's {kept[2]}, which is never "
            "replaced; loosen them, or choose another image"
        )
    first_error = re.search(r"^ERROR: (.*)", result.stderr, re.MULTILINE)
    if first_error:
        return first_error[1]
    return f"exit code {result.returncode}"
