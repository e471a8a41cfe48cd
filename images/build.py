"""Build FedCore's container images, and optionally push them (`make images`).

    python3 images/build.py [--registry REGISTRY [--push]] [options] [IMAGE ...]

IMAGE is one of operator, coordinator, worker, worker-numpy, gateway; default: all. Images are for
the architecture of this machine. The build uses this machine's pip configuration. `--values FILE`
writes values for the chart, with the digests of pushed images, or else with their tags:

    helm install fedcore charts/fedcore -n fedcore-system --create-namespace --values FILE

The builder is buildah, Podman or Docker. Log in with it before the first push, as in `buildah login
REGISTRY`. Each Dockerfile has a public base image. Another one must have Python 3.11 or newer with
the venv module, and libstdc++.

Beside each image, its Python packages are listed in build/IMAGE.cdx.json (CycloneDX).
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection

ROOT = Path(__file__).resolve().parent.parent
_VERSIONS = runpy.run_path(str(ROOT / "fedcore/version.py"))
TORCH_FROM = ("pypi", "base", "none")


@dataclass(frozen=True)
class Image:
    """An image: the directory of its Dockerfile, the variant in its tag, and the build arguments of
    the variant.
    """

    folder: str
    variant: str = ""
    arguments: dict[str, str] = field(default_factory=dict)
    has_python: bool = True
    """Whether it has Python packages, which are listed beside it."""

    def repository(self, registry: str) -> str:
        """Name without tag, ``REGISTRY/fedcore-FOLDER``."""
        return f"{registry}/fedcore-{self.folder}"

    def reference(self, registry: str, tag: str) -> str:
        """Full name, ``REGISTRY/fedcore-FOLDER:TAG[-VARIANT]``."""
        return f"{self.repository(registry)}:{tag}{f'-{self.variant}' if self.variant else ''}"


IMAGES = {
    "operator": Image("operator"),
    "coordinator": Image("coordinator"),
    "worker": Image("worker"),
    "worker-numpy": Image("worker", "numpy", {"TORCH_FROM": "none"}),
    "gateway": Image("gateway", has_python=False),
}

CHART_VALUES = {
    "operator": ("image",),
    "coordinator": ("profiles", "default", "coordinator", "image"),
    "worker": ("profiles", "default", "workers", "image"),
    "gateway": ("gateway", "image"),
}
"""Paths of the images in the chart's values. The numpy variant of the worker is used if the other
one was not built."""


def version() -> str:
    """Return the version of the release, which is the default tag."""
    return str(_VERSIONS["RELEASE"])


def labels(image: Image, tag: str) -> dict[str, str]:
    """Return the OCI labels of an image."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    values = {
        "title": f"fedcore-{image.folder}",
        "description": project["description"],
        "version": tag,
        "licenses": project["license"],
    }
    studies = ROOT / "studies/fedcore_studies"
    values["revision"] = _VERSIONS["compute_version"](studies if studies.exists() else None)
    return {f"org.opencontainers.image.{name}": value for name, value in values.items()}


class Builder(ABC):
    """A program that builds images. Methods raise `subprocess.CalledProcessError` if it fails."""

    build_options: tuple[str, ...] = ()

    def __init__(self, *command: str) -> None:
        self.command = command

    def run(self, *arguments: str) -> None:
        """Run the program."""
        subprocess.run([*self.command, *arguments], check=True)

    def read(self, *arguments: str) -> str:
        """Run the program, and return its output."""
        return subprocess.check_output([*self.command, *arguments], text=True).strip()

    def succeeds(self, *arguments: str) -> bool:
        """Run the program silently, and return whether it has succeeded."""
        done = subprocess.run([*self.command, *arguments], capture_output=True, check=False)
        return done.returncode == 0

    def find_problem(self) -> str | None:
        """Return why the program cannot build here, if it cannot."""
        program = self.command[0]
        return None if shutil.which(program) else f"{program} is not installed"

    @abstractmethod
    def pull_base(self, name: str) -> str | None:
        """Pull an image unless it is here, and return its digest if it has one."""

    @abstractmethod
    def copy_out(self, reference: str, source: str, target: Path) -> None:
        """Copy a file out of an image."""

    def push(self, reference: str, *, plain_http: bool) -> str:
        """Push an image, and return the digest of its manifest."""
        with tempfile.TemporaryDirectory() as folder:
            digest = Path(folder) / "digest"
            tls = ["--tls-verify=false"] if plain_http else []
            self.run("push", *tls, f"--digestfile={digest}", reference)
            return digest.read_text(encoding="utf-8").strip()


class Buildah(Builder):
    """buildah with chroot, which works in containers and without a service manager."""

    build_options = ("--isolation=chroot", "--layers")

    def pull_base(self, name: str) -> str | None:
        """Pull an image unless it is here, and return its digest."""
        self.read("pull", "--quiet", name)
        return self.read("inspect", "--type=image", "--format={{.FromImageDigest}}", name)

    def copy_out(self, reference: str, source: str, target: Path) -> None:
        """Copy a text file out of an image."""
        container = self.read("from", "--pull-never", reference)
        try:
            text = self.read("run", "--isolation=chroot", container, "cat", source)
        finally:
            self.read("rm", container)
        target.write_text(text, encoding="utf-8")


class ContainerEngine(Builder):
    """Podman, and what Docker has in common with it."""

    def find_problem(self) -> str | None:
        """Return why the engine cannot build here, if it cannot."""
        if problem := super().find_problem():
            return problem
        if not self.succeeds("info"):
            return f"`{self.command[0]} info` fails (is it running, and may you use it?)"
        return None

    def pull_base(self, name: str) -> str | None:
        """Pull an image unless it is here. Docker may have no digest for one that it has built."""
        if not self.succeeds("image", "inspect", name):
            self.run("pull", name)
        return self._find_digest(name)

    def copy_out(self, reference: str, source: str, target: Path) -> None:
        """Copy a file out of an image, without running it."""
        container = self.read("create", reference)
        try:
            self.read("cp", f"{container}:{source}", str(target))
        finally:
            self.read("rm", container)

    def _find_digest(self, name: str) -> str | None:
        """Return the digest that an image has in the repository of ``name``."""
        listed = self.read("image", "inspect", "--format={{json .RepoDigests}}", name)
        for entry in json.loads(listed) or ():
            if _short_repository(entry) == _short_repository(name):
                return str(entry.partition("@")[2])
        return None


class Docker(ContainerEngine):
    """Docker with BuildKit, which the Dockerfiles need for their secrets."""

    build_options = ("--load",)

    def find_problem(self) -> str | None:
        """Return why Docker cannot build here, if it cannot."""
        if problem := super().find_problem():
            return problem
        if not self.read("--version").startswith("Docker"):
            return "the command docker runs another engine, such as Podman"
        if not self.succeeds("buildx", "version"):
            return "Docker's plugin buildx is not installed"
        return None

    def push(self, reference: str, *, plain_http: bool) -> str:  # noqa: ARG002 - see below
        """Push an image, and return its digest. Docker allows plain HTTP on loopback by itself."""
        self.run("push", reference)
        digest = self._find_digest(reference)
        assert digest is not None
        return digest


BUILDERS = {
    "buildah": Buildah("buildah"),
    "podman": ContainerEngine("podman"),
    "docker": Docker("docker"),
}
"""In the order of preference."""


def _repository(name: str) -> str:
    """Return the name of an image without its tag and digest."""
    return re.sub("(:[^/]*)?(@.*)?$", "", name)


def _short_repository(name: str) -> str:
    """Return the repository of an image as Docker spells it."""
    return _repository(name).removeprefix("docker.io/").removeprefix("library/")


def _default_base(dockerfile: Path) -> str:
    text = dockerfile.read_text(encoding="utf-8")
    return str(re.findall(r"^ARG BASE_IMAGE=(\S+)$", text, re.MULTILINE)[0])


def build(image: Image, reference: str, arguments: dict[str, str], builder: Builder) -> None:
    """Build an image. The build arguments of its variant override ``arguments``."""
    dockerfile = ROOT / "images" / image.folder / "Dockerfile"
    base = arguments.get("BASE_IMAGE") or _default_base(dockerfile)
    build_arguments = {**arguments, **image.arguments, "BASE_IMAGE": base}
    image_labels = labels(image, reference.rpartition(":")[2])
    image_labels["org.opencontainers.image.base.name"] = base

    # Pin the base, so that the label says what the image was really built on.
    if digest := builder.pull_base(base):
        build_arguments["BASE_IMAGE"] = f"{_repository(base)}@{digest}"
        image_labels["org.opencontainers.image.base.digest"] = digest

    options = [*builder.build_options, f"--file={dockerfile}", f"--tag={reference}"]
    options += [f"--build-arg={name}={value}" for name, value in build_arguments.items()]
    options += [f"--label={name}={value}" for name, value in image_labels.items()]

    # pip gets this machine's network, and its settings as secrets, which stay out of the image.
    options.append("--network=host")
    settings = pip_settings()
    if "cert" in settings:
        options.append(f"--secret=id=certificates,src={settings['cert']}")
        settings["cert"] = "/run/secrets/certificates"
    # Docker from snap has a /tmp of its own, and cannot read a hidden file in the user's home.
    (ROOT / "build").mkdir(exist_ok=True)
    with tempfile.NamedTemporaryFile("w", suffix=".conf", dir=ROOT / "build") as pip:
        pip.write("[global]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items()))
        pip.flush()
        if settings:
            options.append(f"--secret=id=pip,src={pip.name}")
        builder.run("build", *options, str(ROOT))


def describe_free_space() -> str:
    """Return a hint for a failed build, since buildah does not say that a disk is full."""
    folder = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108 - where buildah packs layers
    if not Path(folder).is_dir():
        return f"the temporary folder {folder} does not exist"
    free_gb = shutil.disk_usage(folder).free / 1e9
    return f'a "closed pipe" can mean that {folder} was full; it now has {free_gb:.1f} GB free'


def package_list_path(reference: str) -> Path:
    """Return where the list of an image's Python packages is written."""
    return ROOT / "build" / f"{reference.rpartition('/')[2].replace(':', '-')}.cdx.json"


def chart_image(name: str, built: Collection[str]) -> str | None:
    """Return which of the built images takes a place of `CHART_VALUES`, if any does."""
    return next((one for one in (name, f"{name}-numpy") if one in built), None)


def chart_values(versions: dict[str, dict[str, str]], registry: str) -> dict[str, object]:
    """Return values for the chart. ``versions`` has the ``digest`` or ``tag`` of each image."""
    values: dict[str, object] = {}
    for name, (*parents, last) in CHART_VALUES.items():
        built = chart_image(name, versions)
        if built is None:
            continue
        section = values
        for parent in parents:
            section = section.setdefault(parent, {})  # type: ignore[assignment]
        section[last] = {"repository": IMAGES[built].repository(registry), **versions[built]}
    return values


def pip_settings() -> dict[str, str]:
    """Return the settings of this machine's pip that concern package sources."""
    listed = subprocess.run(
        [sys.executable, "-m", "pip", "config", "list"], capture_output=True, text=True, check=False
    ).stdout
    wanted = {
        "cert",
        "extra-index-url",
        "index-url",
        "proxy",
        "timeout",
        "default-timeout",
        "trusted-host",
    }
    settings: dict[str, str] = {}
    for line in listed.splitlines():
        name, _, value = line.partition("=")
        key = name.removeprefix(":env:").rpartition(".")[2]
        if key in wanted:
            settings[key] = str(ast.literal_eval(value))
    return settings


def _is_loopback(registry: str) -> bool:
    return registry.partition("/")[0].rpartition(":")[0] in {"localhost", "127.0.0.1", "[::1]"}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        usage=argparse.SUPPRESS,
    )
    parser.add_argument("images", nargs="*", metavar="IMAGE", help=", ".join(IMAGES))
    parser.add_argument(
        "--registry",
        default="localhost",
        help="prefix of the images, for example ACCOUNT.dkr.ecr.REGION.amazonaws.com",
    )
    parser.add_argument("--builder", choices=BUILDERS, help="default: the first that works")
    parser.add_argument("--tag", default=version(), help="default: the version, %(default)s")
    parser.add_argument("--base-image", default="", help="default: that of each Dockerfile")
    parser.add_argument(
        "--torch-from",
        choices=TORCH_FROM,
        default="",
        help="source of PyTorch in the worker; default: pypi, about 6 GB with CUDA",
    )
    parser.add_argument("--push", action="store_true", help="push the images to the registry")
    parser.add_argument(
        "--plain-http",
        action="store_true",
        help="push without TLS, only to a registry on this machine",
    )
    parser.add_argument(
        "--values",
        type=Path,
        metavar="FILE",
        help="write the images as values for the chart",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.images) - set(IMAGES):
        parser.error(f"unknown image {', '.join(sorted(unknown))}; choose from {', '.join(IMAGES)}")
    if arguments.push and arguments.registry == "localhost":
        parser.error("--push needs --registry")
    if arguments.plain_http and not _is_loopback(arguments.registry):
        parser.error(
            f"--plain-http requires a registry on localhost:PORT, not {arguments.registry}"
        )
    return arguments


def _choose_builder(requested: str | None) -> Builder:
    """Return the requested builder, or the first that works. Exit if there is none."""
    problems = []
    for name in [requested] if requested else BUILDERS:
        problem = BUILDERS[name].find_problem()
        if problem is None:
            return BUILDERS[name]
        problems.append(problem)
    sys.exit(f"cannot build images: {'; '.join(problems)}")


def _build_and_push(
    image: Image, reference: str, builder: Builder, arguments: argparse.Namespace
) -> dict[str, str]:
    """Do what the arguments ask for with one image, and return its ``digest`` or ``tag``."""
    build_arguments = {"BASE_IMAGE": arguments.base_image}
    if arguments.torch_from and image.folder == "worker":
        build_arguments["TORCH_FROM"] = arguments.torch_from
    build(image, reference, build_arguments, builder)

    if arguments.push:
        digest = builder.push(reference, plain_http=arguments.plain_http)
        print(f"{reference}@{digest}", flush=True)
        image_version = {"digest": digest}
    else:
        print(reference, flush=True)
        image_version = {"tag": reference.rpartition(":")[2]}

    if image.has_python:
        package_list = package_list_path(reference)
        package_list.parent.mkdir(exist_ok=True)
        builder.copy_out(reference, "/opt/fedcore/sbom.cdx.json", package_list)
        print(f"packages: {package_list.relative_to(ROOT)}", flush=True)
    return image_version


def main() -> int:
    """Build the images and return the exit code."""
    arguments = _arguments()
    builder = _choose_builder(arguments.builder)
    versions = {}
    for name in arguments.images or IMAGES:
        reference = IMAGES[name].reference(arguments.registry, arguments.tag)
        try:
            versions[name] = _build_and_push(IMAGES[name], reference, builder, arguments)
        except subprocess.CalledProcessError as error:
            command = " ".join(error.cmd[:2])
            print(f"{reference}: `{command}` ended with {error.returncode}", file=sys.stderr)
            if not isinstance(builder, Docker):
                print(describe_free_space(), file=sys.stderr)
            return 1
        except KeyboardInterrupt:
            return 130
    if arguments.values:
        arguments.values.parent.mkdir(parents=True, exist_ok=True)
        # JSON is valid YAML, and needs no further package.
        arguments.values.write_text(
            json.dumps(chart_values(versions, arguments.registry), indent=2) + "\n",
            encoding="utf-8",
        )
        print(f"wrote {arguments.values} for helm install --values")
    return 0


if __name__ == "__main__":
    sys.exit(main())
