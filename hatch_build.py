"""Build hook that compiles `fedcore/aggregation/tensors/kernels.c`.

Without a C compiler, the package uses numpy instead.
"""

from __future__ import annotations

import os
import shlex
import shutil
import struct
import subprocess
import sysconfig
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

LIBRARY = "fedcore/aggregation/tensors/_kernels.so"
FLAGS = ["-O3", "-std=gnu2x", "-ffp-contract=off", "-shared", "-fPIC"]
"""``gnu2x`` is C23, under the name that compilers before GCC 14 also accept."""
PLAIN = ["-DWIDEST="]
"""Fallback for compilers that fail to build a version for each kind of processor."""
FALLBACK = "float32 sums and boosting will use numpy, which takes several times as long"


class KernelsHook(BuildHookInterface):
    """Runs before a wheel is built or an editable installation is made."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile the library, add it to the wheel, and mark the wheel as specific to this
        platform.

        For an editable installation, the library is written into the source tree.
        """
        self._folder = tempfile.TemporaryDirectory()
        built = Path(self._folder.name) / "kernels.so"
        in_place = Path(self.root) / LIBRARY
        try:
            if version == "editable":
                in_place.unlink(missing_ok=True)  # it may be from another machine
            problem = self._build(built)
            if problem is None and version == "editable":
                part = in_place.with_suffix(f".{os.getpid()}.tmp")
                shutil.copy(built, part)
                part.replace(in_place)
        except OSError as error:
            problem = str(error)
        if problem is not None:
            self.app.display_warning(f"{FALLBACK}: {problem}")
            return
        if version != "editable":
            build_data["force_include"][str(built)] = LIBRARY
        build_data["pure_python"] = False
        # The library does not use Python's C API, so it works with every version of Python.
        build_data["tag"] = (
            f"py3-none-{sysconfig.get_platform().replace('-', '_').replace('.', '_')}"
        )

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove temporary files."""
        del version, build_data, artifact_path
        self._folder.cleanup()

    def _build(self, library: Path) -> str | None:
        """Compile the library. Return an error message, or None."""
        wanted = shlex.split(os.environ.get("CC", "cc"))
        if not wanted or shutil.which(wanted[0]) is None:
            return "no C compiler found"
        if struct.calcsize("P") != 8:
            return "Python is not a 64-bit version"
        command = [
            *wanted,
            *FLAGS,
            "-o",
            str(library),
            str(Path(self.root) / "fedcore/aggregation/tensors/kernels.c"),
        ]
        for more in ([], PLAIN):
            done = subprocess.run([*command, *more], capture_output=True, text=True, check=False)
            if not done.returncode:
                return None
        return done.stderr.strip()
