"""The sections ``sandbox`` and ``launcher`` of a site's policy."""

import shlex
from pathlib import Path
from typing import Annotated

from pydantic import Field, field_validator

from fedcore._util.files.guarded_path import GuardedPath
from fedcore._util.files.strict_model import Model


class SandboxSettings(Model):
    """How code from a hub is confined (docs/explanation/sandbox.md)."""

    enabled: bool = True
    """If false, the code can reach all files and the network, as the site's user. The limits below
    then stop only mistakes."""
    read: tuple[Path, ...] = ()
    """Further files and folders that the code of every study may read."""
    devices: tuple[Path, ...] = ()
    """Devices that the code may use, such as ``/dev/nvidia0``."""
    memory_gigabytes: float | None = Field(None, gt=0)
    """Memory of one worker's code. If unset, three quarters of the machine's."""
    disk_gigabytes: float | None = Field(None, gt=0)
    """Size of the files that one worker's code may keep. If unset, half of the available space."""
    stall_seconds: float = Field(3600.0, gt=0)
    """How long the code may go without progress, whatever the job's ``task.stallSeconds``."""


class LauncherSettings(Model):
    """How code from a hub is started on another machine (docs/guides/slurm.md)."""

    command: tuple[Annotated[str, Field(min_length=1)], ...] = Field(min_length=1)
    """What is put before the command of the training process, such as ``[srun, --gpus=1]``."""
    folder: Path
    """A folder that the site and that machine have at the same path."""
    idle_seconds: float = Field(300.0, ge=1)
    """How long the training process may be idle before its allocation is given back."""

    @field_validator("command", mode="before")
    @classmethod
    def _split_line(cls, command: object) -> object:
        """Take a command that is written as in a shell."""
        return shlex.split(command) if isinstance(command, str) else command


class JobLauncher(Model):
    """`LauncherSettings`, for one job of one site."""

    command: tuple[str, ...]
    idle_seconds: float
    site_dir: Path
    """The site's state directory, which is not shared."""
    shared_dir: Path
    """The site's own part of the shared folder. It is laid out like the state directory."""
    job_id: str = "check"

    def create_shared_dir(self) -> None:
        """Create the site's part of the shared folder for its user only, or raise OSError."""
        self.shared_dir.mkdir(mode=0o700, exist_ok=True)

    def mirror(self, path: GuardedPath) -> GuardedPath:
        """Return the place in the shared folder for a path below the state directory."""
        return GuardedPath(self.shared_dir, path.names)
