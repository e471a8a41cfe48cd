"""FedCore's images for tests: built as users build them, on a Debian base made here, since no
registry may be in reach.

Base images, layers and archives are kept in the cache; only what changed is built again. An archive
is named by a hash over all that goes into its image, so that nothing at all is done for one that is
there.
"""

import fcntl
import hashlib
import os
import re
import shlex
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from images.build import IMAGES, ROOT, Buildah, Image, build, describe_free_space
from tests.cluster import packages
from tests.cluster.commands import run
from tests.cluster.errors import ClusterError
from tests.cluster.image_store import image_store
from tests.cluster.places import cache
from tests.cluster.pruning import mark_used, prune_archives, prune_layers

TAG = "test"
BASE_SECONDS = 1800
PRIVATE_MOUNTS = ("unshare", "--mount", "--propagation=private")
"""Before what calls buildah, since it leaves its storage mounted on itself."""
CONDA = "/opt/conda"
UNUSED_FILES = ("/usr/share/doc/*", "/usr/share/info/*", "/usr/share/locale/*", "/usr/share/man/*")


@dataclass(frozen=True)
class Base:
    """A Debian root file system with Python, and what it has beyond that."""

    packages: tuple[str, ...]
    conda_packages: tuple[str, ...] = ()
    """From conda-forge, in `CONDA`, whose programs come first in the path."""
    commands: tuple[str, ...] = ()
    """Run last, on this machine, with the root of the image in ``$1``."""
    variables: tuple[str, ...] = ()
    """Environment variables of the image, as ``NAME=value``."""

    def recipe(self) -> list[str]:
        """Options of mmdebstrap."""
        left_out = [f"--dpkgopt=path-exclude={pattern}" for pattern in UNUSED_FILES]
        create = (
            f'micromamba create --yes --quiet --prefix "$1{CONDA}" --relocate-prefix {CONDA} '
            "--always-copy"
        )
        conda = (
            f"{create} --override-channels --channel conda-forge {shlex.join(self.conda_packages)}"
        )
        hooks = [f"--customize-hook={conda}"] if self.conda_packages else []
        hooks += [f"--customize-hook={command}" for command in self.commands]
        return [
            "--mode=root",
            "--variant=essential",
            f"--include={','.join(self.packages)}",
            *left_out,
            *hooks,
            _suite(),
        ]

    @property
    def reference(self) -> str:
        """Name of the image, which changes with the recipe."""
        digest = hashlib.sha256(repr([*self.recipe(), *self.variables]).encode()).hexdigest()
        return f"localhost/fedcore-test-base:{digest[:12]}"


PYTHON_VERSION = (ROOT / ".python-version").read_text(encoding="utf-8").strip()
PYTHON = Base(("libstdc++6", "ca-certificates", "apt"), (f"python={PYTHON_VERSION}",))
"""Stands for the default base. It has the same version of Python, and apt, with which the worker's
Dockerfile installs bubblewrap.
"""
PROMETHEUS = Base(("prometheus",))
"""What scrapes jobs in tests; Debian's package is all of the image."""
HAPROXY = Base(("haproxy",))
TORCH = Base(
    ("libstdc++6", "ca-certificates"),
    ("python=3.12", "pytorch-cpu=2.13", "torchvision", "libblas=*=*openblas"),
)

TEST_IMAGES: dict[str, tuple[Image, Base]] = {
    "operator": (IMAGES["operator"], PYTHON),
    "gateway": (IMAGES["gateway"], HAPROXY),
    "coordinator": (IMAGES["coordinator"], PYTHON),
    "worker-numpy": (IMAGES["worker-numpy"], PYTHON),
    # PyPI's torch is 6 GB with CUDA; Debian's is too old, so this is conda-forge's for the CPU.
    "worker": (Image("worker", arguments={"TORCH_FROM": "base"}), TORCH),
}


def reference(name: str) -> str:
    """Name of a test image as pods say it."""
    return TEST_IMAGES[name][0].reference("localhost", TAG)


def node_images(*, torch: bool = False, bases: Sequence[Base] = ()) -> Path:
    """Return the `image_store` of the tests: FedCore's images and Prometheus; raises as `archive`.

    The worker with PyTorch is there on request only, as it takes minutes to build. So are
    further ``bases``.
    """
    names = [name for name in TEST_IMAGES if torch or name != "worker"]
    # Before the builds, since the tests of `make images` need their layers.
    if not any(map(is_archived, names)):
        with storage() as buildah:
            prune_layers(
                buildah,
                {reference(one) for one in TEST_IMAGES}
                | {one.reference for _, one in TEST_IMAGES.values()},
            )
    return image_store([*map(archive, names), *map(base_archive, [PROMETHEUS, *bases])])


def archive(name: str) -> Path:
    """Build an image, or find it built already, and return an archive of it.

    Raises
    ------
    Unavailable
        What building needs cannot be installed.
    ClusterError
        The build failed.
    """
    path = _path(name)
    with suppress(FileNotFoundError):
        mark_used(path)
        return path
    with storage() as buildah:
        if not path.exists():
            image, base = TEST_IMAGES[name]
            ensure_base(base, buildah)
            try:
                build(image, reference(name), {"BASE_IMAGE": base.reference}, Buildah(*buildah))
            except subprocess.CalledProcessError as error:
                problem = f"image {reference(name)} cannot be built"
                raise ClusterError(f"{problem}; {describe_free_space()}") from error
            _push(reference(name), path, buildah)
        prune_archives(_folder(), name)
    return path


def base_archive(base: Base) -> Path:
    """Make a base image that is used as it is, or find it, and return an archive of it; raises as
    `archive`.
    """
    name, _, recipe = base.reference.rpartition("/")[2].partition(":")
    path = _folder() / f"{name}-{recipe}.tar"
    with suppress(FileNotFoundError):
        mark_used(path)
        return path
    with storage() as buildah:
        if not path.exists():
            ensure_base(base, buildah)
            _push(base.reference, path, buildah)
        prune_archives(_folder(), name)
    return path


def is_archived(name: str) -> bool:
    """Whether that image of this checkout is there already."""
    return _path(name).exists()


def fingerprint(name: str) -> str:
    """Hash over all that goes into an image: how it is made, its base, and every file of the build
    context.
    """
    image, base = TEST_IMAGES[name]
    digest = hashlib.sha256(repr((image, base.recipe(), reference(name))).encode())
    for path in [
        ROOT / "images/build.py",
        ROOT / "images" / image.folder / "Dockerfile",
        *context(),
    ]:
        digest.update(
            f"{path.relative_to(ROOT)} {hashlib.sha256(path.read_bytes()).hexdigest()}\n".encode()
        )
    return digest.hexdigest()[:12]


def context() -> list[Path]:
    """Files that builds see, as .dockerignore says: it leaves out all but what it names."""
    tops = [
        ROOT / line[1:]
        for line in (ROOT / ".dockerignore").read_text(encoding="utf-8").splitlines()
        if line.startswith("!")
    ]
    files = [
        file
        for top in tops
        for file in ([top] if top.is_file() else top.rglob("*"))
        if file.is_file()
    ]
    return sorted(file for file in files if "__pycache__" not in file.parts)


def _path(name: str) -> Path:
    return _folder() / f"{name}-{fingerprint(name)}.tar"


def _folder() -> Path:
    return cache() / "images"


@contextmanager
def storage() -> Iterator[list[str]]:
    """Buildah with storage of our own, for one process at a time.

    Raises
    ------
    Unavailable
        What building needs cannot be installed.
    """
    packages.install(packages.IMAGES)
    folder = _folder()
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield [*PRIVATE_MOUNTS, "buildah", f"--root={folder}/storage", f"--runroot={folder}/run"]


def storage_environment(folder: Path) -> dict[str, str]:
    """The same storage for a program that calls buildah itself; its configuration is written into
    ``folder``.
    """
    configuration = folder / "storage.conf"
    configuration.write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{_folder()}/storage"\n'
        f'runroot = "{_folder()}/run"\n'
        '[storage.options.overlay]\nskip_mount_home = "true"\n'  # Podman would leave it mounted
    )
    return {**os.environ, "CONTAINERS_STORAGE_CONF": str(configuration)}


def _push(image: str, path: Path, buildah: list[str]) -> None:
    partial = path.with_suffix(".partial")
    partial.unlink(missing_ok=True)
    run([*buildah, "push", "--quiet", image, f"docker-archive:{partial}:{image}"], seconds=600)
    partial.rename(path)


def ensure_base(base: Base, buildah: list[str]) -> None:
    """Make a base image unless it is there."""
    if run([*buildah, "images", "--quiet", "--filter", f"reference={base.reference}"]).strip():
        return
    tree = _folder() / "base.tar"
    run(["mmdebstrap", *base.recipe(), tree, *_sources()], seconds=BASE_SECONDS)
    variables = [f"PATH={CONDA}/bin:/usr/bin:/bin"] if base.conda_packages else []
    variables += base.variables
    recipe = f"FROM scratch\nADD {tree.name} /\n" + "".join(f"ENV {one}\n" for one in variables)
    run(
        [
            *buildah,
            "build",
            f"--tag={base.reference}",
            "--isolation=chroot",
            "--file=-",
            tree.parent,
        ],
        stdin=recipe,
        seconds=600,
    )
    tree.unlink()


def _suite() -> str:
    """This machine's own release if it is Debian, so that its package sources fit; else the one
    that tests know.
    """
    release = Path("/etc/os-release").read_text(encoding="utf-8")
    codename = re.search(r"^VERSION_CODENAME=(\w+)", release, re.MULTILINE)
    return (
        codename[1] if codename and re.search(r"^ID=debian$", release, re.MULTILINE) else "bookworm"
    )


def _sources() -> list[Path]:
    """Where this Debian gets packages from; elsewhere mmdebstrap's default is right."""
    if not re.search(
        r"^ID=debian$", Path("/etc/os-release").read_text(encoding="utf-8"), re.MULTILINE
    ):
        return []
    return [
        path
        for path in (Path("/etc/apt/sources.list.d/debian.sources"), Path("/etc/apt/sources.list"))
        if path.exists()
    ][:1]
