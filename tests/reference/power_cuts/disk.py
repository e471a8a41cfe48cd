"""A folder that knows which of its writes would survive a power cut."""

import os
from pathlib import Path


class VolatileFolder:
    """Follows the syncs in a folder. Only the creation of a subfolder needs none."""

    def __init__(self, root: Path):
        self.root = root
        self._descriptors = {}
        """By inode. An open file keeps its inode, and can still be read after it is deleted."""
        self._synced_bytes = {}
        """By inode."""
        self._synced_names = {}
        """The inode of each path, as of the last sync of its folder."""

    def sync(self, path: Path):
        """Make the content of a file durable, or the names in a folder."""
        if not path.is_dir():
            self._synced_bytes[self._open(path)] = path.read_bytes()
            return
        others = {file: inode for file, inode in self._synced_names.items() if file.parent != path}
        self._synced_names = others | self._open_all(path.iterdir())

    def cut_power(self, rng, loss):
        """Return the files after a power cut, which loses each unsynced change with this chance."""
        names = self._open_all(self.root.rglob("*"))
        files = {}
        paths = sorted(names.keys() | self._synced_names.keys())
        # A folder goes back as a whole, because a rename is atomic.
        goes_back = {path.parent: rng.random() < loss for path in paths}
        for path in paths:
            inode = (self._synced_names if goes_back[path.parent] else names).get(path)
            if inode is None:
                continue
            is_lost = rng.random() < loss
            files[path] = self._synced_bytes.get(inode, b"") if is_lost else self._read(inode)
        return files

    def boot(self, files):
        """Replace all files with a result of `cut_power`."""
        for path in self._open_all(self.root.rglob("*")):
            path.unlink()
        self.close()
        for path, content in files.items():
            path.touch(0o600)
            path.write_bytes(content)
            self.sync(path)
        self._synced_names = self._open_all(files)

    def close(self):
        for descriptor in self._descriptors.values():
            os.close(descriptor)
        self._descriptors.clear()
        self._synced_bytes.clear()

    def _open_all(self, paths):
        # The harness closes all descriptors of a lock when its worker ends.
        files = [path for path in paths if path.is_file() and path.suffix != ".lock"]
        return {path: self._open(path) for path in files}

    def _open(self, path):
        inode = path.stat().st_ino
        if inode not in self._descriptors:
            self._descriptors[inode] = os.open(path, os.O_RDONLY)
        return inode

    def _read(self, inode):
        descriptor = self._descriptors[inode]
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0)
