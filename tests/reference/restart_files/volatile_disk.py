"""A model of a disk that may lose whatever has not been synced."""

import os
import shutil
import stat
from pathlib import Path


class VolatileDisk:
    """Remembers what each sync has made durable in a folder.

    Syncing a file keeps its content, and syncing a directory the names of its files. Directories
    themselves are never lost.
    """

    def __init__(self, folder: Path, generator):
        self._folder = folder
        self._generator = generator
        self._descriptors = {}
        """An open descriptor for each inode, so that no new file gets its number."""
        self._synced_content = {}
        """By inode."""
        self._synced_names = {}
        """The inode of each name, by directory."""

    def close(self):
        for descriptor in self._descriptors.values():
            os.close(descriptor)
        self._descriptors.clear()

    def holds(self, descriptor):
        """Return whether a file or directory is on this disk."""
        return self._find(descriptor) is not None

    def _find(self, descriptor):
        status = os.fstat(descriptor)
        paths = [self._folder, *self._folder.rglob("*")]
        return next((path for path in paths if os.path.samestat(path.stat(), status)), None)

    def sync(self, descriptor):
        path = self._find(descriptor)
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            self._synced_names[path] = self._list(path)
        else:
            self._synced_content[self._open(path)] = path.read_bytes()

    def _open(self, path):
        inode = path.stat().st_ino
        if inode not in self._descriptors:
            self._descriptors[inode] = os.open(path, os.O_RDONLY)
        return inode

    def _list(self, directory):
        return {path: self._open(path) for path in sorted(directory.iterdir()) if path.is_file()}

    def _directories(self):
        return [self._folder, *sorted(path for path in self._folder.rglob("*") if path.is_dir())]

    def draw_survivors(self):
        """Return the content by path that a power cut might leave now."""
        survivors = {}
        for directory in self._directories():
            synced = self._synced_names.get(directory, {})
            names = self._generator.choice([synced, self._list(directory)])
            survivors |= {path: self._draw_content(inode) for path, inode in names.items()}
        return survivors

    def _draw_content(self, inode):
        """Return a file with none, some or all of the changes since its last sync."""
        descriptor = self._descriptors[inode]
        current = os.pread(descriptor, os.fstat(descriptor).st_size, 0)
        synced = self._synced_content.get(inode, b"")
        written_bytes = self._generator.randint(0, len(current))
        torn = current[:written_bytes] + synced[written_bytes:]
        return self._generator.choice([synced, synced, torn, current])

    def restart_with(self, survivors):
        """Replace all files by those of `draw_survivors`, which are then durable."""
        self.close()
        shutil.rmtree(self._folder)
        self._folder.mkdir()
        self._synced_content = {}
        for path, content in survivors.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            self._synced_content[self._open(path)] = content
        self._synced_names = {path: self._list(path) for path in self._directories()}
