"""The ``sandbox`` section of a site's policy."""

from pathlib import Path

from pydantic import Field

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
