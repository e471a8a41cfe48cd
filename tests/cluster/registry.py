"""An image registry, as users push to: on loopback of this machine, and from the same folder on
loopback of every node.

So an image has one name, ``localhost:PORT/...``, for who pushes it and for who pulls it, and no
program has to be told about certificates: they all allow plain HTTP to localhost. Rejected: one
registry for all, which needs an authority in buildah and in each containerd; how they reach a
registry over TLS is not ours to test.
"""

import json
import os
import subprocess
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.cluster.apiserver import guard
from tests.cluster.build import programs
from tests.cluster.cluster import LocalCluster
from tests.support.answers import answers_ok
from tests.support.limits import HANG_SECONDS
from tests.support.ports import free_port
from tests.support.waiting import eventually

ACCEPTED = (
    "application/vnd.oci.image.manifest.v1+json, "
    "application/vnd.docker.distribution.manifest.v2+json"
)


@dataclass(frozen=True)
class Registry:
    """One that runs."""

    folder: Path
    port: int

    @property
    def address(self) -> str:
        """What image names begin with."""
        return f"localhost:{self.port}"

    @property
    def command(self) -> list[str]:
        """Of its process, here or on a node."""
        return [str(programs() / "registry"), "serve", str(self.folder / "configuration.json")]

    def manifest(self, repository: str, reference: str) -> tuple[str, dict[str, Any]]:
        """What a puller is answered first: digest and manifest of a tag or a digest."""
        with self._get(f"{repository}/manifests/{reference}") as answer:
            return answer.headers["Docker-Content-Digest"], json.load(answer)

    def blob(self, repository: str, digest: str) -> bytes:
        """A layer, or an image's configuration."""
        with self._get(f"{repository}/blobs/{digest}") as answer:
            return bytes(answer.read())

    def answers(self) -> bool:
        """Whether it can be used."""
        return answers_ok(f"http://127.0.0.1:{self.port}/v2/", 5)

    def offer(self, cluster: LocalCluster) -> None:
        """Let every node pull from it."""
        for node in cluster.nodes:
            machine = cluster.machine(node)
            machine.start("registry", self.command)
            eventually(
                lambda machine=machine: machine.answers(*self._probe()),
                f"registry on {node}",
            )

    def _probe(self) -> list[str]:
        return ["bash", "-c", f"exec 3<>/dev/tcp/127.0.0.1/{self.port}"]

    def _get(self, path: str) -> Any:
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.port}/v2/{path}", headers={"Accept": ACCEPTED}
        )
        return urllib.request.urlopen(request, timeout=HANG_SECONDS)


@contextmanager
def registry(folder: Path) -> Iterator[Registry]:
    """Run one on this machine's loopback, with all it holds in ``folder``.

    It ends with this process, however that ends.
    """
    port = free_port()
    running = Registry(folder, port)
    configuration = {
        "version": "0.1",
        "storage": {"filesystem": {"rootdirectory": str(folder / "images")}},
        "http": {"addr": f"127.0.0.1:{port}"},
        "log": {"level": "warn", "accesslog": {"disabled": True}},
    }
    (folder / "configuration.json").write_text(json.dumps(configuration))
    ending, lifeline = os.pipe()
    process = guard(programs(), running.command, folder / "registry.log", ending)
    try:
        eventually(running.answers, "registry", log=folder / "registry.log")
        yield running
    finally:
        os.close(lifeline)
        os.close(ending)
        with suppress(subprocess.TimeoutExpired):
            process.wait(timeout=HANG_SECONDS)
