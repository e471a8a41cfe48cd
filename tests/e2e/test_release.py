"""`make release` and `make publish` against a registry and a package index on loopback, and then a
user who has only what they have published.
"""

import os
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from hack.release.commands import DIST, LOCK
from hack.release.staging import git_tag
from images.build import IMAGES, version
from support.answers import answers_ok
from support.limits import HANG_SECONDS
from support.ports import free_port
from support.waiting import eventually
from tests.cluster import commands, images
from tests.cluster.apiserver import guard
from tests.cluster.build import programs
from tests.cluster.fixtures import without_release
from tests.cluster.places import REPOSITORY
from tests.cluster.registry import Registry, registry
from tests.docs.pages import Page
from tests.e2e.jobs import Job

pytestmark = [pytest.mark.studies, pytest.mark.e2e, pytest.mark.long]
REPOSITORY_URL = "https://git.example.org/ml/fedcore"
SMALL_IMAGES = ("operator", "coordinator", "worker-numpy", "gateway")
BUILD_SECONDS = 3000
TRAINING_SECONDS = 1800
"""The README's job takes two minutes on an idle machine."""


@dataclass(frozen=True)
class Published:
    """Where the release is."""

    registry: Registry
    index_url: str

    @property
    def prefix(self):
        return f"{self.registry.address}/ml/fedcore"

    def chart(self, name):
        return f"oci://{self.prefix}/charts/{name}"

    def image(self, name):
        """Return an image's name with the digest that the registry has for its tag."""
        tagged = IMAGES[name].reference(self.prefix, version())
        repository, _, tag = tagged.removeprefix(f"{self.registry.address}/").rpartition(":")
        digest, _ = self.registry.manifest(repository, tag)
        return f"{tagged}@{digest}"


def answers(url):
    return answers_ok(url, HANG_SECONDS)


@contextmanager
def package_index(folder):
    """Run pypiserver, which takes anyone's uploads, and yield its URL."""
    port = free_port()
    uv = Path(sys.executable).with_name("uv")
    server = [str(uv), "tool", "run", LOCK, "--from=pypiserver", "pypi-server", "run", str(folder)]
    options = ["--host=127.0.0.1", f"--port={port}", "--disable-fallback", "-a.", "-P."]
    log = folder.with_suffix(".log")
    ending, lifeline = os.pipe()
    process = guard(programs(), [*server, *options], log, ending)
    url = f"http://127.0.0.1:{port}/"
    try:
        eventually(lambda: answers(url), "the package index", log=log)
        yield url
    finally:
        os.close(lifeline)
        os.close(ending)
        process.wait(timeout=HANG_SECONDS)


def make(target, variables, environment):
    command = [*images.PRIVATE_MOUNTS, "make", target, *variables]
    done = subprocess.run(
        command,
        cwd=REPOSITORY,
        env=environment,
        capture_output=True,
        text=True,
        timeout=BUILD_SECONDS,
    )
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.fixture(scope="module")
def published(local_cluster, tmp_path_factory):
    """The workflow's commands, but on the tests' base image, and without the worker for CUDA."""
    folder = tmp_path_factory.mktemp("release")
    with registry(folder) as running, package_index(tmp_path_factory.mktemp("index")) as index_url:
        release = Published(running, index_url)
        destination = [f"REGISTRY={release.prefix}", "PLAIN_HTTP=1"]
        build = [
            "BUILDER=buildah",
            f"REPOSITORY_URL={REPOSITORY_URL}",
            f"GIT_TAG={git_tag()}",
            f"BASE_IMAGE={images.PYTHON.reference}",
            f"IMAGES={' '.join(SMALL_IMAGES)}",
        ]
        environment = images.storage_environment(folder)
        environment["PATH"] = f"{programs()}{os.pathsep}{environment['PATH']}"
        with images.storage() as buildah:
            images.ensure_base(images.PYTHON, buildah)
            make("release", [*destination, *build], environment)
            built = [IMAGES[name].reference(release.prefix, version()) for name in SMALL_IMAGES]
            commands.run([*buildah, "rmi", *built])
        subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=DIST, check=True)

        index = {"UV_PUBLISH_URL": index_url, "UV_PUBLISH_TOKEN": "unchecked"}
        make("publish", destination, environment | index)
        running.offer(local_cluster)
        yield release


def test_pip_installs_the_core_and_its_extra_adds_the_studies(published, tmp_path):
    (wheel,) = DIST.glob("fedcore_fl-*.whl")
    assert "manylinux" in wheel.name, "PyPI refuses other Linux wheels"
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "environment"], check=True)
    program = tmp_path / "environment/bin"

    def run(name, *arguments):
        command = [program / name, *arguments]
        return subprocess.run(command, cwd=tmp_path, timeout=HANG_SECONDS).returncode

    install = ("install", "--quiet", f"--extra-index-url={published.index_url}simple")
    assert run("pip", *install, "fedcore-fl") == 0
    assert run("fedcore", "init", "first", "-tnumpy") == 0
    assert run("fedcore", "run", "first") == 0

    assert run("fedcore", "hub", "--help") == 2
    assert run("pip", *install, "fedcore-fl[studies]") == 0
    assert run("fedcore", "hub", "--help") == 0


def test_a_second_attempt_builds_the_same_packages(published, tmp_path):
    """Otherwise a release whose upload has failed halfway could never be completed."""
    script = f"""
from pathlib import Path
from hack.release import build, staging
build.DIST = Path({str(tmp_path / "dist")!r})
source = Path({str(tmp_path / "source")!r})
staging.stage(source, staging.Destination({published.prefix!r}, {REPOSITORY_URL!r}))
build.build_packages(source)
"""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path}
    subprocess.run([sys.executable, "-c", script], cwd=REPOSITORY, env=environment, check=True)

    again = sorted((tmp_path / "dist").iterdir())
    assert len(again) == 4
    assert [one.name for one in again if one.read_bytes() != (DIST / one.name).read_bytes()] == []


def test_the_charts_name_their_images_by_digest_unless_a_tag_is_set(published, local_cluster):
    def rendered(chart, *values):
        return local_cluster.helm("template", "r", published.chart(chart), "--plain-http", *values)

    gateway = "--set=gateway.enabled=true,gateway.host=fl.example.org,gateway.tlsSecret=tls"
    with_gateway = rendered("fedcore", gateway)
    assert [name for name in SMALL_IMAGES if published.image(name) not in with_gateway] == []
    assert published.image("worker-numpy") in rendered("fedcore-site", "--set=policy=name: a")
    assert "fedcore-operator:own\n" in rendered("fedcore", "--set=image.tag=own")


@pytest.fixture(scope="module")
def installed(published, local_cluster, tmp_path_factory):
    """The cluster after the commands of the published chart's README, typed in an empty folder."""
    readme = local_cluster.helm("show", "readme", published.chart("fedcore"), "--plain-http")
    script = "\n".join(block.text for block in Page("README.md", readme).blocks)
    script = script.replace("helm install ", "helm install --plain-http ")
    with without_release(local_cluster) as cluster:
        environment = cluster.environment() | {"PATH": f"{programs()}:/usr/bin:/bin"}
        done = subprocess.run(
            ["bash", "-e", "-c", script],
            cwd=tmp_path_factory.mktemp("empty"),
            env=environment,
            capture_output=True,
            text=True,
            timeout=3 * HANG_SECONDS,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert f"pip install fedcore-fl=={version()}" in done.stdout
        assert "a deleted worker was replaced" in done.stdout
        assert "federatedjob.fedcore.dev/minimal condition met" in done.stdout
        yield cluster


def test_the_job_of_the_readme_runs_on_the_published_images(published, installed):
    readme = Page("README.md", (REPOSITORY / "README.md").read_text())
    manifest = next(block.text for block in readme.blocks if block.language == "yaml")
    installed.kubectl("apply", "--namespace=default", "--filename=-", stdin=manifest)

    job = Job(installed, "default", "demo")
    assert job.wait_end(seconds=TRAINING_SECONDS) == "Completed"
    used = job.status().images
    assert used.coordinator == published.image("coordinator")
    assert used.worker == published.image("worker-numpy")


def test_the_plugin_needs_no_python(installed, tmp_path):
    (archive,) = DIST.glob("kubectl-fedjob-*.tar.gz")
    manifest = yaml.safe_load((DIST / "fedjob.yaml").read_text())["spec"]["platforms"][0]
    assert manifest["uri"] == f"{REPOSITORY_URL}/releases/download/{git_tag()}/{archive.name}"
    subprocess.run(["tar", "-xzf", archive, "-C", tmp_path], check=True)
    assert not [path for path in tmp_path.rglob("*") if path.is_symlink()], (
        "krew cannot unpack them"
    )
    environment = {
        "PATH": str(programs()),
        "KUBECONFIG": str(installed.kubeconfig),
        "HOME": str(tmp_path),
    }
    done = subprocess.run(
        [tmp_path / manifest["bin"], "why", "nothing"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )
    assert (done.returncode, "nothing" in done.stderr) == (2, True), done.stderr
    # It has the commands of studies too.
    sites = [tmp_path / manifest["bin"], "sites"]
    subprocess.run(sites, env=environment, check=True, timeout=HANG_SECONDS)
