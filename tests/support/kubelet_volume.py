"""Write a volume as the kubelet does for Secrets and annotations: each file is a link into a folder
that is exchanged as a whole.
"""

from __future__ import annotations

import itertools
import shutil

_VERSIONS = itertools.count()


def write_volume(folder, files):
    """Replace the content of a volume by ``files``, texts by name."""
    folder.mkdir(parents=True, exist_ok=True)
    data, link = folder / "..data", folder / "..data_tmp"
    before = data.readlink() if data.is_symlink() else None
    version = folder / f"..{next(_VERSIONS)}"
    version.mkdir()
    for name, text in files.items():
        (version / name).write_text(text)
    link.symlink_to(version.name)
    link.rename(data)
    for name in files:
        if not (folder / name).is_symlink():
            (folder / name).unlink(missing_ok=True)
            (folder / name).symlink_to(f"..data/{name}")
    if before is not None:
        shutil.rmtree(folder / before)
