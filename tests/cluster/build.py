"""Provide the cluster's programs, once per machine: Kubernetes itself, and the tools that every
version of it can use.

Helm and the default version of Kubernetes come from conda-forge. Its etcd, other versions and the
other tools are compiled from Go modules.

The result is a folder of the cache, named by a hash over its inputs. It is built under another name
and renamed at the end, so it is neither stale nor incomplete. A file lock keeps two runs from
building at once. Each module has an entry of its own, so that another version of Kubernetes
compiles nothing else. Go's build cache has what they share.
"""

import fcntl
import hashlib
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.cluster.commands import run
from tests.cluster.errors import ClusterError, Unavailable
from tests.cluster.places import COMPONENTS, cache
from tests.cluster.pruning import mark_used, prune_programs
from tests.support.conda import install_from_conda_forge

BUILD_SECONDS = 3600
"""Cold, on two shared cores at low priority, it takes 8 to 20 minutes."""

ENVIRONMENT = {"CGO_ENABLED": "0", "GOFLAGS": "-trimpath -buildvcs=false -mod=readonly"}

TOOLS = (
    "./coredns",
    "./init",
    "./registry",
    "github.com/cloudnativelabs/kube-router/v2/cmd/kube-router",
)
"""Go packages, each compiled to a program named by its last part."""

KUBERNETES = (
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "kubectl",
)
"""The programs of Kubernetes. Compiled, they and etcd are links to one program, ``kubernetes``."""

HELM_PACKAGES = ["kubernetes-helm=4.2.0"]
DEFAULT_VERSION = "1.34"
DEFAULT_PACKAGES = ["kubernetes-server=1.34.3", "kubernetes-client=1.34.3"]


@dataclass(frozen=True)
class Module:
    """A Go module, and what is compiled from it."""

    folder: Path
    requirements: Path
    """Its go.mod, or another file in place of it; the checksums lie beside it."""
    packages: tuple[str, ...]
    linker_flags: str = "-s -w"

    def fingerprint(self) -> str:
        """Return a hash over requirements, sources, and how they are built."""
        digest = hashlib.sha256(repr((ENVIRONMENT, self.packages, self.linker_flags)).encode())
        for path in (
            self.requirements,
            self.requirements.with_suffix(".sum"),
            *sorted(self.folder.rglob("*.go")),
        ):
            digest.update(f"{path.name} {hashlib.sha256(path.read_bytes()).hexdigest()}\n".encode())
        return digest.hexdigest()[:16]


def kubernetes_version() -> str:
    """Return the version to test on, such as ``1.31``: that of ``FEDCORE_KUBERNETES``, or else the
    default.
    """
    return os.environ.get("FEDCORE_KUBERNETES") or DEFAULT_VERSION


def tools_module() -> Module:
    """Return the module of the tools."""
    return Module(COMPONENTS / "tools", COMPONENTS / "tools/go.mod", TOOLS)


def etcd_module() -> Module:
    """Return the module of etcd for the default version of Kubernetes."""
    return Module(COMPONENTS / "etcd", COMPONENTS / "etcd/go.mod", (".",))


def kubernetes_module() -> Module:
    """Return the module of a version of Kubernetes other than the default.

    Raises
    ------
    ClusterError
        There is no such version.
    """
    folder = COMPONENTS / "kubernetes"
    requirements = folder / f"{kubernetes_version()}.mod"
    if not requirements.exists():
        known = ", ".join(
            sorted([DEFAULT_VERSION, *(path.stem for path in folder.glob("1.*.mod"))])
        )
        raise ClusterError(f"FEDCORE_KUBERNETES={kubernetes_version()}: the tests have {known}")
    found = re.search(
        r"^\s*k8s\.io/kubernetes (v(\d+)\.(\d+)\S+)", requirements.read_text(), re.MULTILINE
    )
    assert found, f"{requirements} does not require k8s.io/kubernetes"
    # Clients and API server compare the version that the linker sets.
    version = " ".join(
        f"-X k8s.io/component-base/version.{name}={value}"
        for name, value in zip(("gitVersion", "gitMajor", "gitMinor"), found.groups(), strict=True)
    )
    return Module(folder, requirements, (".",), f"-s -w {version}")


def target() -> Path:
    """The folder with the programs, whether built or not."""
    if kubernetes_version() == DEFAULT_VERSION:
        kubernetes = [*DEFAULT_PACKAGES, etcd_module().fingerprint()]
    else:
        kubernetes = [kubernetes_module().fingerprint()]
    others = hashlib.sha256(repr([*kubernetes, *HELM_PACKAGES]).encode()).hexdigest()[:16]
    return cache() / f"{tools_module().fingerprint()}-{others}"


def is_built() -> bool:
    """Whether this machine has them already."""
    return target().is_dir()


def programs() -> Path:
    """Return the folder with the programs, after building them if need be.

    Raises
    ------
    Unavailable
        They are not built, and Go or micromamba is missing.
    ClusterError
        The build failed.
    """
    folder = target()
    if folder.is_dir():
        mark_used(folder)
        return folder
    cache().mkdir(parents=True, exist_ok=True)
    with (cache() / "programs.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.is_dir():
            with _appearing(folder) as partial:
                for program in _compile(tools_module()).iterdir():
                    os.link(program, partial / program.name)
                os.link(_install(HELM_PACKAGES) / "helm", partial / "helm")
                _add_kubernetes(partial)
            prune_programs(cache())
    return folder


def _add_kubernetes(folder: Path) -> None:
    """Put the programs of Kubernetes into a folder of the cache."""
    if kubernetes_version() != DEFAULT_VERSION:
        os.link(_compile(kubernetes_module()) / "kubernetes", folder / "kubernetes")
        for name in ("etcd", *KUBERNETES):
            (folder / name).symlink_to("kubernetes")
        return
    installed = _install(DEFAULT_PACKAGES)
    for name in KUBERNETES:
        os.link(installed / name, folder / name)
    os.link(_compile(etcd_module()) / "etcd", folder / "etcd")


def _install(packages: list[str]) -> Path:
    """Return the folder with the programs of some packages of conda-forge."""
    environment = install_from_conda_forge("-".join(packages).replace("=", "-"), packages)
    if environment is None:
        raise Unavailable("micromamba is not installed")
    return environment / "bin"


def coscheduler() -> Path:
    """Return the gang scheduler's program, after building it if need be. Raises as `programs`."""
    return _compile_add_on("scheduler", ".") / "coscheduler"


def kueue_controller() -> Path:
    """Return Kueue's program likewise."""
    return _compile_add_on("kueue", "sigs.k8s.io/kueue/cmd/kueue") / "kueue"


def _compile_add_on(name: str, package: str) -> Path:
    """Build a program that few tests need, as an entry of its own in the cache."""
    folder = COMPONENTS / name
    cache().mkdir(parents=True, exist_ok=True)
    with (cache() / "programs.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return _compile(Module(folder, folder / "go.mod", (package,)))


def _compile(module: Module) -> Path:
    """Return the folder with a module's programs."""
    folder = cache() / module.fingerprint()
    if folder.is_dir():
        mark_used(folder)
        return folder
    if not shutil.which("go"):
        raise Unavailable("Go is not installed, and the cluster's programs are not built")
    started = time.monotonic()
    print(
        f"compiling {module.requirements.relative_to(COMPONENTS)} (up to 20 minutes, once) ... ",
        end="",
        file=sys.stderr,
        flush=True,
    )
    with _appearing(folder) as partial:
        command = [
            "go",
            "build",
            f"-modfile={module.requirements}",
            "-ldflags",
            module.linker_flags,
            "-o",
            f"{partial}/",
            *module.packages,
        ]
        run(
            command,
            directory=module.folder,
            environment={**os.environ, **ENVIRONMENT},
            seconds=BUILD_SECONDS,
        )
    print(f"{time.monotonic() - started:.0f} s", file=sys.stderr, flush=True)
    return folder


@contextmanager
def _appearing(folder: Path) -> Iterator[Path]:
    """Provide an empty folder that gets its name at the end, if all went well."""
    partial = folder.with_suffix(".partial")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir()
    yield partial
    partial.rename(folder)
