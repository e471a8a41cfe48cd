"""A copy of the checkout that knows where it is published.

The checkout itself names no registry and no repository, so a fork publishes to its own. In the
copy, the charts name the pushed images, and the READMEs can be read on a package's page.
"""

from __future__ import annotations

import posixpath
import re
import shutil
import subprocess
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from hack.release.commands import ROOT, ReleaseError
from images.build import version

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

UNPUBLISHED = "Nothing is published yet"
"""Starts each paragraph that a release makes false."""
REGISTRY_PLACEHOLDER = "ghcr.io/OWNER/REPOSITORY"
_RELATIVE_LINK = re.compile(r"(?P<image>!?)\[(?P<text>[^\]]*)\]\((?!\w+:|#)(?P<target>[^)]+)\)")
_DEFAULT_IMAGE = re.compile(r'repository: (?P<name>fedcore-\w+), tag: ""')


@dataclass(frozen=True)
class Destination:
    """Where a release is published."""

    registry: str
    """Prefix of the images, such as ``ghcr.io/OWNER/REPOSITORY``."""
    repository_url: str
    """Address of the repository on GitHub."""

    @property
    def files_url(self) -> str:
        """Address below which the files of the tagged commit can be read."""
        return f"{self.repository_url}/blob/{git_tag()}"

    @property
    def downloads_url(self) -> str:
        """Address of the files that are attached to the release."""
        return f"{self.repository_url}/releases/download/{git_tag()}"


def git_tag() -> str:
    """Return the tag that publishes this version."""
    return f"v{version()}"


def charts_url(registry: str) -> str:
    """Return where the charts of a registry are."""
    return f"oci://{registry}/charts"


def stage(folder: Path, destination: Destination) -> None:
    """Copy the files that Git tracks into a folder, and adapt the READMEs to the destination."""
    tracked = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    for path in filter(None, tracked.split("\0")):
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / path, folder / path)

    charts = [file.parent for file in folder.glob("charts/*/Chart.yaml")]
    for package in (folder, folder / "studies", *charts):
        readme = package / "README.md"
        location = package.relative_to(folder).as_posix()
        text = published_text(readme.read_text(encoding="utf-8"), location, destination)
        readme.write_text(text, encoding="utf-8")


def pin_chart(chart: Path, destination: Destination, image_tags: Mapping[str, str]) -> None:
    """Make the pushed images the defaults of a chart, and link it to its repository.

    ``image_tags`` has ``TAG@DIGEST`` for each name, such as ``fedcore-operator``. The digest is
    part of the tag, so that a user who sets another tag replaces both.
    """

    def pinned(image: re.Match[str]) -> str:
        name = image["name"]
        if name not in image_tags:
            raise ReleaseError(
                f"the chart {chart.name} needs the image {name}, which was not built"
            )
        return f'repository: {destination.registry}/{name}, tag: "{image_tags[name]}"'

    # The text is edited, because `helm show values` prints its comments.
    values_file = chart / "values.yaml"
    values = _DEFAULT_IMAGE.sub(pinned, values_file.read_text(encoding="utf-8"))
    values = values.replace('runbookBaseUrl: ""', f"runbookBaseUrl: {destination.files_url}")
    values_file.write_text(values, encoding="utf-8")

    url = destination.repository_url
    with (chart / "Chart.yaml").open("a", encoding="utf-8") as metadata:
        metadata.write(f"home: {url}\nsources: [{url}]\n")


def published_text(text: str, location: str, destination: Destination) -> str:
    """Return Markdown from the checkout's folder ``location`` as it must read in a release."""
    paragraphs = [part for part in text.split("\n\n") if not part.startswith(UNPUBLISHED)]
    text = "\n\n".join(paragraphs).replace(REGISTRY_PLACEHOLDER, destination.registry)
    return _RELATIVE_LINK.sub(partial(_absolute_link, location, destination), text)


def _absolute_link(location: str, destination: Destination, link: re.Match[str]) -> str:
    path = posixpath.normpath(posixpath.join(location, link["target"]))
    query = "?raw=true" if link["image"] else ""
    return f"{link['image']}[{link['text']}]({destination.files_url}/{path}{query})"


def release_notes(destination: Destination) -> str:
    """Return how to install this version, and its entry in the changelog."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    heading = rf"^## {re.escape(version())}\b.*?\n"
    entry = re.search(rf"{heading}(.*?)(?=^## |\Z)", changelog, re.MULTILINE | re.DOTALL)
    if entry is None:
        raise ReleaseError(f"CHANGELOG.md has no entry for {version()}")
    chart = f"{charts_url(destination.registry)}/fedcore --version {version()}"
    installation = (
        "```sh\n"
        f"pip install 'fedcore-fl[torch,report]=={version()}'\n"
        f"helm install fedcore {chart} --namespace fedcore-system --create-namespace --wait\n"
        "```\n"
    )
    return installation + published_text(entry[1], ".", destination)
