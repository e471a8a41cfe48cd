"""Two releases to upgrade between: a pinned commit, and this checkout with a job field more."""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tests.cluster.commands import run
from tests.cluster.errors import ClusterError
from tests.cluster.images import BASE_SECONDS, TEST_IMAGES
from tests.cluster.places import REPOSITORY

PINNED = "6c8d28be61c409dcdbc29171a72d14155c40d834"
"""The first commit whose operator keeps jobs readable for older coordinators."""
NEXT_RELEASE = "99.0.0"
NEW_FIELD = "spareWorkers"
"""A field of ``spec.quorum`` in the next release. Its CRD fills in a default, which is the hardest
case for the older release."""
IMAGES = ("operator", "gateway", "coordinator")
"""Those that are built. The coordinator's has FedCore and NumPy, so it serves the workers too."""

_BUILD = """
import sys
from pathlib import Path
from tests.cluster import images

images.TAG, name, answer = sys.argv[1:]
Path(answer).write_text(str(images.archive(name)))
"""


@dataclass(frozen=True)
class Release:
    """A source tree, and the tag of its images."""

    tree: Path
    tag: str

    @property
    def chart(self) -> Path:
        """Its chart."""
        return self.tree / "charts/fedcore"

    @property
    def python_path(self) -> str:
        """The ``PYTHONPATH`` with which a process runs its code."""
        return os.pathsep.join(str(self.tree / folder) for folder in (".", "operator", "studies"))

    def image(self, name: str) -> str:
        """Return the name of one of its images, as pods say it."""
        built = "coordinator" if name == "worker-numpy" else name
        return TEST_IMAGES[built][0].reference("localhost", self.tag)

    def archive(self, name: str) -> Path:
        """Build an image by the tree's own recipe, or find it in the cache; return its archive."""
        answer = self.tree / "archive.txt"
        self.python("-c", _BUILD, self.tag, name, str(answer))
        return Path(answer.read_text(encoding="utf-8"))

    def python(self, *arguments: str) -> str:
        """Run Python with the tree's code, and return its output."""
        return subprocess.check_output(
            [sys.executable, *arguments],
            cwd=self.tree,
            env={**os.environ, "PYTHONPATH": self.python_path},
            text=True,
            timeout=BASE_SECONDS,
        )


def pinned_release(tree: Path) -> Release:
    """Unpack the pinned commit into an empty folder."""
    archive = tree / "tree.tar"
    try:
        run(["git", "-C", REPOSITORY, "archive", f"--output={archive}", PINNED])
    except ClusterError as error:
        error.add_note("this test needs the repository's history; try `git fetch --unshallow`")
        raise
    run(["tar", "--extract", f"--file={archive}", f"--directory={tree}"])
    archive.unlink()
    return Release(tree, "pinned")


def next_release(tree: Path) -> Release:
    """Copy this checkout into an empty folder, and add `NEW_FIELD` there as a developer would."""
    unignored = ("--cached", "--others", "--exclude-standard")
    for name in run(["git", "-C", REPOSITORY, "ls-files", *unignored]).splitlines():
        if (REPOSITORY / name).is_file():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, tree / name)

    _insert(tree / "fedcore/spec/sections/quorum.py", "    spare_workers: int = 0", "    percent: ")
    addition = f'ADDED_IN["spec.quorum.{NEW_FIELD}"] = "{NEXT_RELEASE}"'
    _insert(tree / "fedcore/spec/releases.py", addition, "def parse_release(")
    _insert(tree / "fedcore/version.py", f'RELEASE = "{NEXT_RELEASE}"', "def build_version(")

    release = Release(tree, "next")
    crd = release.python("-m", "fedcore.cli.main", "crd", "federatedjobs")
    assert NEW_FIELD in crd
    (release.chart / "files/crds/federatedjobs.yaml").write_text(crd, encoding="utf-8")
    return release


def _insert(path: Path, line: str, before: str) -> None:
    """Insert a line before the only one that starts with ``before``."""
    head, tail = path.read_text(encoding="utf-8").split(f"\n{before}")
    path.write_text(f"{head}\n{line}\n{before}{tail}", encoding="utf-8")
