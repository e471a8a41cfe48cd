"""A model of a disk that may lose whatever has not been synced."""

import os
from pathlib import Path


class VolatileDisk:
    """Remembers what each sync has made durable in a folder.

    Syncing a file keeps its content, and syncing a directory the names of its files. Directories
    themselves are never lost.
    """

    def __init__(self, folder: Path, generator):
        self.folder = folder
        self._generator = generator
        self._descriptors = {}
        """By inode. An open file keeps its inode, and can still be read after it is deleted."""
        self._synced_content = {}
        """By inode."""
        self._synced_names = {}
        """The inode of each path, as of the last sync of its directory."""

    def close(self):
        for descriptor in self._descriptors.values():
            os.close(descriptor)
        self._descriptors.clear()
        self._synced_content.clear()

    def find(self, descriptor):
        """Return the path of an open file or directory, or None if it is not on this disk."""
        status = os.fstat(descriptor)
        paths = [self.folder, *self.folder.rglob("*")] if self.folder.exists() else []
        return next((path for path in paths if os.path.samestat(path.stat(), status)), None)

    def sync(self, path: Path):
        """Make the content of a file durable, or the names in a directory."""
        if not path.is_dir():
            self._synced_content[self._open(path)] = path.read_bytes()
            return
        others = {file: inode for file, inode in self._synced_names.items() if file.parent != path}
        self._synced_names = others | self._open_files(path.iterdir())

    def draw_survivors(self):
        """Return the content by path that a power cut might leave now."""
        generator = self._generator
        chance_of_loss = generator.choice([0.5, 1])
        current_names = self._open_files(self.folder.rglob("*"))
        paths = sorted(current_names.keys() | self._synced_names.keys())
        # A directory goes back as a whole, because a rename is atomic.
        goes_back = {path.parent: generator.random() < chance_of_loss for path in paths}

        survivors = {}
        for path in paths:
            names = self._synced_names if goes_back[path.parent] else current_names
            if path not in names:
                continue
            is_damaged = generator.random() < chance_of_loss
            inode = names[path]
            survivors[path] = self._draw_damaged(inode) if is_damaged else self._read(inode)
        return survivors

    def restart_with(self, survivors):
        """Replace all files by those of `draw_survivors`, which are then durable."""
        for path in self._open_files(self.folder.rglob("*")):
            path.unlink()
        self.close()
        for path, content in survivors.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch(0o600)
            path.write_bytes(content)
            self.sync(path)
        self._synced_names = self._open_files(survivors)

    def _draw_damaged(self, inode):
        """Return a file with none of the changes since its last sync, or with only their start."""
        synced = self._synced_content.get(inode, b"")
        current = self._read(inode)
        written_bytes = self._generator.randint(0, len(current))
        torn = current[:written_bytes] + synced[written_bytes:]
        return self._generator.choice([synced, synced, torn])

    def _open_files(self, paths):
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
