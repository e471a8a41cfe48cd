"""Build FedCore's container images with buildah, and optionally push them (`make images`).

    python3 images/build.py [--registry REGISTRY [--push]] [options] [IMAGE ...]

IMAGE is one of operator, coordinator, worker, worker-numpy, gateway; default: all. Images are for
the architecture of this machine. The build uses this machine's pip configuration. `--values FILE`
writes the digests of pushed images as values for the chart:

    helm install fedcore charts/fedcore -n fedcore-system --create-namespace --values FILE

Run `buildah login REGISTRY` before the first push. Each Dockerfile has a public base image. Another
one must have Python 3.11 or newer with the venv module, and libstdc++.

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
from dataclasses import dataclass, field
from pathlib import Path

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
    values["revision"] = _VERSIONS["build_version"]()
    return {f"org.opencontainers.image.{name}": value for name, value in values.items()}


def pin_base(image: Image, base: str, buildah: list[str]) -> tuple[str, str]:
    """Return name and digest of the base image, and pull it unless it is here; without a name, it
    is that of the Dockerfile.
    """
    if not base:
        dockerfile = (ROOT / "images" / image.folder / "Dockerfile").read_text(encoding="utf-8")
        base = re.findall(r"^ARG BASE_IMAGE=(\S+)$", dockerfile, re.MULTILINE)[0]
    subprocess.run([*buildah, "pull", "--quiet", base], check=True, stdout=subprocess.DEVNULL)
    digest = subprocess.check_output(
        [*buildah, "inspect", "--type=image", "--format={{.FromImageDigest}}", base], text=True
    ).strip()
    return base, digest


def build(image: Image, reference: str, arguments: dict[str, str], buildah: list[str]) -> None:
    """Build an image.

    ``buildah`` is the program with its global options. Arguments of the variant override
    ``arguments``.
    """
    base, digest = pin_base(image, arguments.get("BASE_IMAGE", ""), buildah)
    given = {
        **arguments,
        **image.arguments,
        "BASE_IMAGE": f"{re.sub('(:[^/]*)?(@.*)?$', '', base)}@{digest}",
    }
    # chroot works in containers and without a service manager. pip needs the host's network.
    command = [
        *buildah,
        "build",
        "--isolation=chroot",
        "--network=host",
        "--layers",
        f"--tag={reference}",
    ]
    command += [f"--build-arg={name}={value}" for name, value in given.items()]
    command += [
        f"--label={name}={value}"
        for name, value in labels(image, reference.rpartition(":")[2]).items()
    ]
    command += [
        f"--label=org.opencontainers.image.base.{key}={value}"
        for key, value in (("name", base), ("digest", digest))
    ]
    with tempfile.NamedTemporaryFile("w", suffix=".conf") as pip:
        settings = pip_settings()
        pip.write("[global]\n" + "".join(f"{name} = {value}\n" for name, value in settings.items()))
        pip.flush()
        command += [f"--secret=id=pip,src={pip.name}"]
        command += [
            f"--volume={certificates}:{certificates}:ro"
            for certificates in [settings.get("cert")]
            if certificates
        ]
        subprocess.run(
            [*command, f"--file={ROOT}/images/{image.folder}/Dockerfile", str(ROOT)], check=True
        )


def describe_free_space() -> str:
    """Return a hint for a failed build, since buildah does not say that a disk is full."""
    folder = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108 - where buildah packs layers
    if not Path(folder).is_dir():
        return f"the temporary folder {folder} does not exist"
    free_gb = shutil.disk_usage(folder).free / 1e9
    return f'a "closed pipe" can mean that {folder} was full; it now has {free_gb:.1f} GB free'


def write_package_list(reference: str, buildah: list[str]) -> Path:
    """Copy the list of Python packages out of an image, and return its path here."""
    path = ROOT / "build" / f"{reference.rpartition('/')[2].replace(':', '-')}.cdx.json"
    path.parent.mkdir(exist_ok=True)
    container = subprocess.check_output(
        [*buildah, "from", "--pull-never", reference], text=True
    ).strip()
    try:
        read = [
            *buildah,
            "run",
            "--isolation=chroot",
            container,
            "cat",
            "/opt/fedcore/sbom.cdx.json",
        ]
        path.write_bytes(subprocess.check_output(read))
    finally:
        subprocess.run([*buildah, "rm", container], check=True, stdout=subprocess.DEVNULL)
    return path


def push(reference: str, buildah: list[str], *, plain_http: bool = False) -> str:
    """Push an image and return the digest of its manifest."""
    with tempfile.TemporaryDirectory() as folder:
        digest = Path(folder) / "digest"
        tls = ["--tls-verify=false"] if plain_http else []
        subprocess.run([*buildah, "push", *tls, f"--digestfile={digest}", reference], check=True)
        return digest.read_text(encoding="utf-8").strip()


def chart_values(digests: dict[str, str], registry: str) -> dict[str, object]:
    """Return values for the chart with the pushed images."""
    values: dict[str, object] = {}
    for name, (*way, last) in CHART_VALUES.items():
        pushed = next((one for one in (name, f"{name}-numpy") if one in digests), None)
        if pushed is None:
            continue
        around = values
        for step in way:
            around = around.setdefault(step, {})  # type: ignore[assignment]
        around[last] = {
            "repository": IMAGES[pushed].repository(registry),
            "digest": digests[pushed],
        }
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
        help="write the digests of the pushed images as values for the chart",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.images) - set(IMAGES):
        parser.error(f"unknown image {', '.join(sorted(unknown))}; choose from {', '.join(IMAGES)}")
    if arguments.push and arguments.registry == "localhost":
        parser.error("--push needs --registry")
    if arguments.values and not arguments.push:
        parser.error("--values needs --push, because digests are only known after a push")
    if arguments.plain_http and not _is_loopback(arguments.registry):
        parser.error(
            f"--plain-http requires a registry on localhost:PORT, not {arguments.registry}"
        )
    return arguments


def main() -> int:
    """Build the images and return the exit code."""
    arguments = _arguments()
    if not shutil.which("buildah"):
        print(
            "buildah is not installed; on Debian and Ubuntu: apt-get install buildah",
            file=sys.stderr,
        )
        return 1
    given = {"BASE_IMAGE": arguments.base_image, "TORCH_FROM": arguments.torch_from}
    digests: dict[str, str] = {}
    for name in arguments.images or IMAGES:
        image = IMAGES[name]
        reference = image.reference(arguments.registry, arguments.tag)
        used = {
            key: value
            for key, value in given.items()
            if value and (key != "TORCH_FROM" or image.folder == "worker")
        }
        try:
            build(image, reference, used, ["buildah"])
            listed = write_package_list(reference, ["buildah"]) if image.has_python else None
            if arguments.push:
                digests[name] = push(reference, ["buildah"], plain_http=arguments.plain_http)
        except subprocess.CalledProcessError as error:
            print(
                f"{reference}: `buildah {error.cmd[1]}` ended with {error.returncode}",
                file=sys.stderr,
            )
            print(describe_free_space(), file=sys.stderr)
            return 1
        print(f"{reference}@{digests[name]}" if name in digests else reference)
        if listed is not None:
            print(f"packages: {listed.relative_to(ROOT)}")
    if arguments.values:
        arguments.values.parent.mkdir(parents=True, exist_ok=True)
        # JSON is valid YAML, and needs no further package.
        arguments.values.write_text(
            json.dumps(chart_values(digests, arguments.registry), indent=2) + "\n", encoding="utf-8"
        )
        print(f"wrote {arguments.values} for helm install --values")
    return 0


if __name__ == "__main__":
    sys.exit(main())
