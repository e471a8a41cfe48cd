"""Install the programs that tests and benchmarks compare with."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from fedcore._util.files.lock import lock_file


def install_from_conda_forge(name: str, packages: list[str]) -> Path | None:
    """Return an environment in the user's cache, which micromamba creates the first time.

    None if there is neither.
    """
    cache = Path(os.environ.get("FEDCORE_CACHE") or Path.home() / ".cache" / "fedcore").absolute()
    folder = cache / name
    micromamba = shutil.which("micromamba")
    cache.mkdir(parents=True, exist_ok=True)
    lock = lock_file(cache / f"{name}.lock", 600)
    try:
        if not (folder / "installed").exists():
            if micromamba is None:
                return None
            shutil.rmtree(folder, ignore_errors=True)
            options = [
                "--yes",
                "--quiet",
                "--prefix",
                str(folder),
                "--override-channels",
                "--channel",
                "conda-forge",
            ]
            subprocess.run([micromamba, "create", *options, *packages], check=True, timeout=600)
            (folder / "installed").touch()
    finally:
        if lock is not None:
            os.close(lock)
    return folder
