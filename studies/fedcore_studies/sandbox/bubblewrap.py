"""Build the command and the environment that confine a process with bubblewrap (bwrap(1))."""

from __future__ import annotations

import os
import platform
import re
import shutil
import site
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from fedcore._util.installation import list_own_packages
from fedcore_studies.sandbox.keyrings import ARCHITECTURES
from fedcore_studies.sandbox.model_caches import find_cached_model, locate_caches
from fedcore_studies.sandbox.remedies import INSTALL_BUBBLEWRAP, find_remedy

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from fedcore_studies.sandbox.settings import SandboxSettings

_ISOLATION = (
    "--unshare-all",
    "--unshare-user",  # --disable-userns demands it, and --unshare-all only tries it
    "--disable-userns",  # or the code could mount a file system that no limit covers
    *("--cap-drop", "ALL"),  # for a site that runs as root
    *("--hostname", "localhost"),
    "--new-session",
    "--die-with-parent",
)
_SYSTEM_PATHS = (
    *("/usr", "/bin", "/sbin", "/lib", "/lib64"),
    *("/etc/alternatives", "/etc/fonts", "/etc/ld.so.cache", "/etc/localtime"),
    "/sys/devices/system/cpu",
)
_KEPT_VARIABLES = re.compile(
    r"PATH|PYTHON(PATH|HOME|NOUSERSITE)|LD_LIBRARY_PATH|LANG|LC_\w+|TZ|\w+_NUM_THREADS"
    r"|CUDA_(HOME|VISIBLE_DEVICES)|KERAS_BACKEND|FEDCORE_(TORCH_THREADS|SCRIPT_PROCESSES|LOG_LEVEL)"
)
_SCRATCH = Path("/tmp")  # noqa: S108 - the sandbox's own

_PROBE = """
import os, sys
import fedcore, fedcore_studies
assert not os.path.exists(sys.argv[1]), "it can see other files"
assert os.readlink("/proc/self/ns/net") != sys.argv[2], "it can reach the network"
"""
_PROBE_SECONDS = 60


@dataclass(frozen=True, slots=True)
class Confinement:
    """What a process sees, besides the system's programs and Python."""

    settings: SandboxSettings
    private_folder: Path
    """A new folder. The process gets a subfolder of it as ``/tmp`` and as its home."""
    readable: Sequence[Path] = ()
    writable: Sequence[Path] = ()
    hidden: Sequence[Path] = ()
    """Paths that stay hidden even if they are inside a folder that the process may read."""
    shared_memory_bytes: int = 2**20
    models: Sequence[str] = ()
    """Names of the pretrained models that it may read, if they are cached."""

    def wrap(self, command: Sequence[str], options: Sequence[str] = ()) -> list[str]:
        """Return the command that runs another one confined. Start it with `clean_environment`."""
        scratch = self.private_folder / "tmp"
        scratch.mkdir()
        # torchrun looks up the host's name.
        hosts = self.private_folder / "hosts"
        hosts.write_text("127.0.0.1 localhost\n", "ascii")

        # 1. Choose a mount for each path. For the same path, a later choice wins.
        mounts: dict[Path, list[object]] = {}
        granted = [*self.settings.read, *filter(None, map(find_cached_model, self.models))]
        for path in _outermost([*self._list_shared_paths(), *granted, *self.readable]):
            mounts[path] = ["--ro-bind", path]
        mounts |= _cover_caches(list(mounts), granted)
        for path in _find_exposed(self.hidden, list(mounts)):
            mounts[path] = ["--tmpfs"] if path.is_dir() else ["--ro-bind", os.devnull]
        for path in self.readable:
            mounts[path] = ["--ro-bind", path]
        for path in self.writable:
            mounts[path] = ["--bind", path]
        for path in self.settings.devices:
            mounts[path] = ["--dev-bind", path]
        mounts |= {
            _SCRATCH: ["--bind", scratch],
            Path("/etc/hosts"): ["--ro-bind", hosts],
            Path("/proc"): ["--proc"],
            # Root could change the kernel's settings even without capabilities.
            Path("/proc/sys"): ["--ro-bind", "/proc/sys"],
            Path("/dev"): ["--dev"],
            Path("/dev/shm"): ["--size", self.shared_memory_bytes, "--tmpfs"],  # noqa: S108 - as above
        }

        # 2. Mount each folder before the paths inside it.
        arguments: list[object] = ["bwrap", *_ISOLATION, *options]
        for path in sorted(mounts):
            arguments += [*mounts[path], path]

        # 3. Close the file systems that live in memory and have no limit.
        covers = [path for path, mount in mounts.items() if mount == ["--tmpfs"]]
        for path in Path("/"), Path("/dev"), *covers:
            arguments += ["--remount-ro", path]
        return [*map(str, arguments), "--", *command]

    def _list_shared_paths(self) -> list[Path]:
        """Return what the code of every job may read."""
        names = [*_SYSTEM_PATHS, sys.prefix, sys.base_prefix, *site.getsitepackages()]
        # Drivers find their devices there.
        if self.settings.devices:
            names.append("/sys")
        # An editable installation has put a whole checkout on the import path.
        packages = list_own_packages().values()
        checkouts = {package.parent for package in packages}
        names += [entry for entry in sys.path if Path(entry) not in checkouts]
        optional = [*map(Path, names), *packages]
        # The packages of `pip install --user` are beside FedCore, but in no prefix.
        if site.ENABLE_USER_SITE:
            optional.append(Path(site.getusersitepackages()))
        return [path for path in optional if path.is_absolute() and os.access(path, os.R_OK)]


def _cover_caches(mounted: Sequence[Path], granted: Sequence[Path]) -> dict[Path, list[object]]:
    """Return the mounts that hide a model cache in a folder such as /usr, but for granted paths."""
    visible = _outermost(granted)
    mounts: dict[Path, list[object]] = {}
    for cache in _find_exposed(list(locate_caches().values()), mounted):
        # The policy shares this whole cache.
        if any(cache.is_relative_to(path) for path in visible):
            continue
        mounts[cache] = ["--tmpfs"]
        mounts |= {path: ["--ro-bind", path] for path in visible if path.is_relative_to(cache)}
    return mounts


def _find_exposed(hidden: Sequence[Path], mounted: Sequence[Path]) -> Iterator[Path]:
    """Yield each place at which a hidden path would show through one of these mounts."""
    secrets = _outermost([path for path in hidden if os.access(path, os.F_OK)])
    for folder in mounted:
        source = folder.resolve()
        for secret in map(Path.resolve, secrets):
            if secret.is_relative_to(source):
                yield folder / secret.relative_to(source)


def _outermost(paths: Sequence[Path]) -> list[Path]:
    """Return the paths and the targets of their links, without those that are inside another."""
    normalized = {Path(os.path.normpath(path)) for path in paths}
    candidates = normalized | {path.resolve() for path in paths}
    return [path for path in candidates if candidates.isdisjoint(path.parents)]


def clean_environment() -> dict[str, str]:
    """Return the variables of a confined process, and of bubblewrap, whose own it could read."""
    kept = {name: value for name, value in os.environ.items() if _KEPT_VARIABLES.fullmatch(name)}
    caches = {name: str(path) for name, path in locate_caches().items()}
    fixed = {
        "HOME": str(_SCRATCH),
        "USER": "fedcore",
        "PYTHONUSERBASE": site.getuserbase(),
        "HF_HUB_OFFLINE": "1",
    }
    return kept | caches | fixed


def find_sandbox_problem(settings: SandboxSettings) -> str:
    """Try the sandbox, and return why it does not work, with the remedy.

    Return an empty string if it works, or if the settings do not ask for it.
    """
    if not settings.enabled:
        return ""
    if platform.system() != "Linux":
        return _describe("bubblewrap is not installed, and needs Linux", "move the site to Linux")
    if shutil.which("bwrap") is None:
        return _describe("bubblewrap is not installed", INSTALL_BUBBLEWRAP)
    if platform.machine() not in ARCHITECTURES:
        return _describe("this processor is not supported", f"use {' or '.join(ARCHITECTURES)}")
    for path in *settings.read, *settings.devices:
        if not os.access(path, os.R_OK):
            return _describe(
                f"{path} cannot be read on {platform.node()}",
                "correct the policy's sandbox section",
            )
    try:
        _probe(settings)
    except subprocess.CalledProcessError as error:
        last_line = error.stderr.strip().rpartition("\n")[2]
        return _describe(last_line, find_remedy(last_line, os.environ))
    except (OSError, subprocess.TimeoutExpired) as error:
        return _describe(str(error), "check the machine's load and its temporary folder")
    return ""


def _probe(settings: SandboxSettings) -> None:
    """Raise an error unless a confined Python starts, without our files and our network."""
    with tempfile.TemporaryDirectory(prefix="fedcore-") as folder:
        our_network = str(Path("/proc/self/ns/net").readlink())
        outside = Path(folder, "outside")
        outside.touch()
        confinement = Confinement(settings, Path(folder), hidden=[Path(folder)])
        subprocess.run(
            confinement.wrap([sys.executable, "-P", "-c", _PROBE, str(outside), our_network]),
            env=clean_environment(),
            capture_output=True,
            text=True,
            timeout=_PROBE_SECONDS,
            check=True,
        )


def _describe(problem: str, remedy: str) -> str:
    return (
        f"the sandbox does not work ({problem}); {remedy}, and restart the site. See "
        "docs/explanation/sandbox.md, which also says what you risk with sandbox.enabled: false"
    )
