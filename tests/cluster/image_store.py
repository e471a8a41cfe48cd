"""The images that nodes start with, unpacked once for all nodes of all clusters.

Importing them into three nodes takes a minute and a half of processor time, for each cluster. So
one containerd imports them, and its folder is kept in the cache. A node gets copies of the two
databases, and symbolic links to the layers and blobs, which containerd never changes. What a node
pulls or writes later is its own.
"""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from tests.cluster.build import programs
from tests.cluster.commands import run
from tests.cluster.machine import Machine, start_machine
from tests.cluster.places import cache
from tests.cluster.pruning import mark_used, prune_image_stores
from tests.support.limits import HANG_SECONDS
from tests.support.waiting import eventually

_SNAPSHOTTER = Path("io.containerd.snapshotter.v1.overlayfs")
_DATABASES = (Path("io.containerd.metadata.v1.bolt/meta.db"), _SNAPSHOTTER / "metadata.db")
_SHARED = (Path("io.containerd.content.v1.content/blobs/sha256"), _SNAPSHOTTER / "snapshots")
"""Folders whose entries never change."""


def image_store(archives: Sequence[Path]) -> Path:
    """Return a folder of containerd with the images of these archives, whose names must say what is
    in them.

    It is made if need be.
    """
    inputs = (run(["containerd", "--version"]), sorted(archive.name for archive in archives))
    store = cache() / "stores" / hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]
    store.parent.mkdir(parents=True, exist_ok=True)
    with store.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not store.is_dir():
            _unpack(archives, store)
        mark_used(store)
        prune_image_stores(store.parent)
    return store


def link_images(store: Path, machine: Machine) -> None:
    """Give the images of a store to a machine whose containerd has not started yet."""
    root = Path(f"/proc/{machine.pid}/root/var/lib/containerd")
    for folder in _SHARED:
        (root / folder).mkdir(parents=True)
        for entry in (store / folder).iterdir():
            (root / folder / entry.name).symlink_to(entry)
    for database in _DATABASES:
        (root / database).parent.mkdir(exist_ok=True)
        shutil.copy(store / database, root / database)


def start_containerd(machine: Machine, configuration: str) -> None:
    """Start containerd with the text of its configuration file, and wait until it answers."""
    path = machine.home / "containerd.toml"
    path.write_text(
        'version = 2\n[plugins."io.containerd.internal.v1.opt"]\n'
        f'  path = "/var/lib/containerd/opt"\n{configuration}'
    )
    machine.start("containerd", ["containerd", "--config", path])
    eventually(
        lambda: machine.answers("ctr", "version"),
        f"containerd of {machine.name}",
        log=machine.home / "containerd.log",
    )


def import_image(machine: Machine, archive: Path) -> None:
    """Give a machine the images of an archive, as if it had pulled them.

    They are unpacked now. Left to pods that start together, that can outlast the kubelet's two
    minutes for a container, again and again.
    """
    machine.run("ctr", "--namespace=k8s.io", "images", "import", archive, seconds=600)


def _unpack(archives: Sequence[Path], store: Path) -> None:
    home = store.with_name("partial")
    shutil.rmtree(home, ignore_errors=True)
    ending, lifeline = os.pipe()
    with os.fdopen(ending), os.fdopen(lifeline, "w"):  # closing them ends the machine
        machine = start_machine(home.name, home.parent, programs() / "init", ending)
        start_containerd(machine, "")
        for archive in archives:
            import_image(machine, archive)
    for process in machine.processes:
        process.wait(timeout=HANG_SECONDS)
    (home / "containerd").rename(store)
    shutil.rmtree(home)
