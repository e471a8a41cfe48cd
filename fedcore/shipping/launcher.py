"""Run FedCore in an image that does not contain it.

    python3 FOLDER/launcher.py COMMAND...

An init container has copied this file to the pod, with the wheels of FedCore, of its dependencies
and of pip in ``FOLDER/wheels``. They are installed into a virtual environment on top of the image's
packages, and this process becomes ``fedcore COMMAND``.

It runs in a Python that we know nothing about, and has to say so if that is too old. So it uses
only the standard library, and only syntax that Python 3.6 understands.
"""

import json
import os
import re
import signal
import site
import subprocess
import sys
import sysconfig
import tempfile
from contextlib import suppress
from pathlib import Path

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
"""The versions for which there are wheels."""
OLDEST_GLIBC = "2.28"
OLDEST_NUMPY = "1.24"
OLDEST_TORCH = "2.4"
KEPT_PACKAGES = ("numpy", "torch", "torchvision")
"""Never replaced, because the image's other libraries were built for them."""
CONSTRAINTS = "kept-packages.txt"
"""File of the environment that pins `KEPT_PACKAGES` for pip."""

NEEDS_PYTHON = "ImageNeedsPython"
NEEDS_OTHER_PYTHON = "ImageNeedsOtherPython"
NEEDS_GLIBC = "ImageNeedsGlibc"
NEEDS_NUMPY = "ImageNeedsNumPy"
NEEDS_NEWER_TORCH = "ImageNeedsNewerPyTorch"
NEEDS_OTHER_PACKAGES = "ImageNeedsOtherPackages"
IMAGE_REASONS = (
    NEEDS_PYTHON,
    NEEDS_OTHER_PYTHON,
    NEEDS_GLIBC,
    NEEDS_NUMPY,
    NEEDS_NEWER_TORCH,
    NEEDS_OTHER_PACKAGES,
)
"""Why FedCore cannot run in an image. ``kubectl get`` shows them."""
SUPPORTED_PYTHONS = f"Python {PYTHONS[0]} to {PYTHONS[-1]}"

EXIT_INVALID = 2
_EXIT_TERMINATED = 128 + signal.SIGTERM
_MAX_MESSAGE_CHARS = 512
_CACHE_VARIABLES = (
    "XDG_CACHE_HOME",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TORCH_HOME",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
)
_CONFLICT = re.compile(r"^\S+ \S+ requires .*, but you have .* which is incompatible", re.MULTILINE)


def main(command: "list[str]") -> "NoReturn":
    """Check the image, add FedCore to it, and replace this process by ``fedcore COMMAND``."""
    exit_on_sigterm()
    _check_platform()
    _check_libraries()

    wheels = Path(__file__).with_name("wheels")
    python = Path(sys.executable)
    if not _has_this_fedcore(wheels):
        python = _install(wheels, Path(tempfile.mkdtemp(prefix="fedcore-environment-")))
        put_first_in_path(python.parent)

    _forget_unusable_caches()
    os.environ.setdefault("PYTHONUNBUFFERED", "1")
    become_fedcore(python, command)


# -- what the image must have ----------------------------------------------------------------------


def _check_platform() -> None:
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    if python not in PYTHONS:
        message = (
            f"FedCore needs {SUPPORTED_PYTHONS}, but the first python3 in the image's PATH is "
            f"Python {python} ({sys.executable})"
        )
        fail(NEEDS_OTHER_PYTHON, message)

    glibc = _glibc_version()
    if _release(glibc) < _release(OLDEST_GLIBC):
        found = f"glibc {glibc}" if glibc else "no glibc (Alpine has musl instead)"
        fail(NEEDS_GLIBC, f"FedCore needs glibc {OLDEST_GLIBC} or newer, but the image has {found}")


def _check_libraries() -> None:
    numpy = _installed_version("numpy")
    if _release(numpy) < _release(OLDEST_NUMPY):
        found = f"NumPy {numpy}" if numpy else "no NumPy"
        message = (
            f"FedCore needs NumPy {OLDEST_NUMPY} or newer, but the image has {found} for "
            f"{sys.executable}"
        )
        fail(NEEDS_NUMPY, message)

    torch = _installed_version("torch")
    if torch and _release(torch) < _release(OLDEST_TORCH):
        message = f"FedCore needs PyTorch {OLDEST_TORCH} or newer, but the image has {torch}"
        fail(NEEDS_NEWER_TORCH, message)


def _glibc_version() -> str:
    """Return a version such as ``2.36``; empty with another C library."""
    try:
        name_and_version = os.confstr("CS_GNU_LIBC_VERSION") or ""
    except (OSError, ValueError):
        return ""
    return name_and_version.rpartition(" ")[2]


def _installed_version(package: str) -> str:
    """Return the version of one of the image's packages; empty if it has none."""
    from importlib import metadata  # new in Python 3.8

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def _release(version: str) -> "list[int]":
    """Return the major and the minor number of a version, for comparisons."""
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


# -- the installation ------------------------------------------------------------------------------


def _has_this_fedcore(wheels: Path) -> bool:
    """Return whether the image contains the very version that is in the wheels."""
    installed = _installed_version("fedcore-fl")
    return any(wheels.glob(f"fedcore_fl-{installed}-*.whl"))


def _install(wheels: Path, environment: Path) -> Path:
    """Install FedCore, and what the image lacks for it, and return the environment's Python."""
    # pip runs from its wheel, also for a project's requirements later on.
    (pip,) = wheels.glob("pip-*.whl")
    python = create_environment(environment, pip)

    kept = {package: _installed_version(package) for package in KEPT_PACKAGES}
    pins = [f"{package}==={version}\n" for package, version in kept.items() if version]
    (environment / CONSTRAINTS).write_text("".join(pins), "utf-8")

    options = [
        "--isolated",
        "--no-index",
        "--no-cache-dir",
        "--no-compile",  # a worker imports only a small part
        "--disable-pip-version-check",
        f"--find-links={wheels}",
        f"--constraint={environment / CONSTRAINTS}",
    ]
    own_wheels = sorted(map(str, wheels.glob("fedcore_fl*.whl")))
    result = subprocess.run(
        [str(python), "-P", "-m", "pip", "install", *options, *own_wheels],
        env=pip_variables(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if result.returncode != 0:
        print(result.stdout, file=sys.stderr)
        errors = re.findall(r"^ERROR: (.*)", result.stdout, re.MULTILINE)
        cause = errors[0] if errors else f"pip has ended with exit code {result.returncode}"
        fail(NEEDS_OTHER_PACKAGES, f"FedCore cannot be added to the image: {cause}")

    for conflict in _CONFLICT.findall(result.stdout):
        print(
            f"warning: FedCore needs a newer package than the image has: {conflict}",
            file=sys.stderr,
        )
    return python


def create_environment(environment: Path, pip: "Path | None" = None) -> Path:
    """Create a virtual environment on top of this Python's packages, and return its Python.

    Unlike ``pip install --target``, this lets pip see what is installed, so it adds only what is
    missing. ``pip`` is a wheel of pip that the environment should use.
    """
    import venv

    venv.create(environment, symlinks=True)
    folders = site.getsitepackages()
    if site.ENABLE_USER_SITE:
        folders.insert(0, site.getusersitepackages())
    lines = [] if pip is None else [f"{pip}\n"]
    lines += [f"import site; site.addsitedir({folder!r})\n" for folder in folders]
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    (packages / "image.pth").write_text("".join(lines), "utf-8")
    return environment / "bin/python"


def pip_variables() -> "dict[str, str]":
    """Return an environment in which pip ignores the image's indexes and constraints."""
    return {**os.environ, "PIP_CONFIG_FILE": os.devnull}


# -- the process -----------------------------------------------------------------------------------


def _forget_unusable_caches() -> None:
    """Let libraries cache below our home, if the image sends them to a folder that only root has.

    A folder with files that we can read stays, since they may be pretrained weights.
    """
    for variable in _CACHE_VARIABLES:
        folder = os.environ.get(variable)
        if folder and not _is_usable(Path(folder)):
            del os.environ[variable]


def _is_usable(folder: Path) -> bool:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        return os.access(folder, os.W_OK) or any(folder.iterdir())
    except OSError:
        return False


def exit_on_sigterm() -> None:
    """Handle SIGTERM, which the first process of a container would otherwise ignore."""
    signal.signal(signal.SIGTERM, lambda *_: os._exit(_EXIT_TERMINATED))


def put_first_in_path(folder: Path) -> None:
    """Let the task find the programs of an environment before those of the image."""
    os.environ["PATH"] = f"{folder}{os.pathsep}{os.environ.get('PATH', os.defpath)}"


def become_fedcore(python: Path, command: "list[str]") -> "NoReturn":
    """Replace this process by ``fedcore COMMAND``."""
    # -P keeps the working directory off `sys.path`, so no file in it can shadow a module.
    os.execv(python, [str(python), "-P", "-m", "fedcore.cli.main", *command])  # noqa: S606 - our own interpreter


def fail(reason: str, message: str, exit_code: int = EXIT_INVALID) -> "NoReturn":
    """Print an error, write the container's termination message, and exit."""
    print(f"error: {message}", file=sys.stderr)
    termination_file = os.environ.get("FEDCORE_TERMINATION_FILE")
    if termination_file:
        report = {"schema": 1, "reason": reason, "message": message[:_MAX_MESSAGE_CHARS]}
        with suppress(OSError):
            Path(termination_file).write_text(json.dumps(report), encoding="utf-8")
    sys.exit(exit_code)


if __name__ == "__main__":
    main(sys.argv[1:])
