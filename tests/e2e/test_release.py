"""`make release`, and everything in dist/ used as its owner would: packages, charts, the plugin, an
image.
"""

import os
import subprocess
import sys

import pytest
import yaml

from support.limits import HANG_SECONDS
from tests.cluster import images
from tests.cluster.build import programs
from tests.cluster.places import REPOSITORY
from tests.cluster.registry import registry

pytestmark = [pytest.mark.studies, pytest.mark.e2e, pytest.mark.long]
DIST = REPOSITORY / "dist"


@pytest.fixture(scope="module")
def dist(operator_image, tmp_path_factory):
    """The folder dist/ with one image, the quickest to build: the tests have its layers."""
    options = (
        "OPTIONS=--downloads https://downloads.example.org/ -- --base-image "
        f"{images.PYTHON.reference} operator"
    )
    with images.storage() as buildah:
        images.ensure_base(images.PYTHON, buildah)
        environment = images.storage_environment(tmp_path_factory.mktemp("release"))
        environment["PATH"] = f"{programs()}{os.pathsep}{environment['PATH']}"
        command = [*images.PRIVATE_MOUNTS, "make", "release", options]
        done = subprocess.run(
            command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, timeout=1800
        )
    assert done.returncode == 0, done.stderr[-4000:]
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=DIST, check=True)
    return DIST


def test_the_wheel_runs_a_job_and_its_extra_adds_the_studies(dist, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "environment"], check=True)
    (wheel,) = dist.glob("fedcore_fl-*.whl")
    assert "manylinux" in wheel.name, "PyPI refuses other Linux wheels"
    program = tmp_path / "environment/bin"
    subprocess.run([program / "python", "-m", "pip", "install", "--quiet", wheel], check=True)
    subprocess.run([program / "fedcore", "init", "first", "-tnumpy", "-C", tmp_path], check=True)
    subprocess.run(
        [program / "fedcore", "run", tmp_path / "first/job.yaml"],
        cwd=tmp_path,
        check=True,
        timeout=HANG_SECONDS,
    )

    hub_help = [program / "fedcore", "hub", "--help"]
    assert subprocess.run(hub_help, capture_output=True).returncode == 2
    from_dist = ["--quiet", "--no-index", f"--find-links={dist}", "fedcore-fl[studies]"]
    subprocess.run([program / "python", "-m", "pip", "install", *from_dist], check=True)
    subprocess.run(hub_help, check=True)


def test_charts_are_pushed_as_oci_artefacts_and_installed_from_there(dist, local_cluster, tmp_path):
    with registry(tmp_path) as running:
        for chart in dist.glob("fedcore-*.tgz"):
            local_cluster.helm("push", chart, f"oci://{running.address}/charts", "--plain-http")
        rendered = local_cluster.helm(
            "template", "fedcore", f"oci://{running.address}/charts/fedcore", "--plain-http"
        )
    assert "kind: Deployment" in rendered


def test_the_plugin_needs_no_python(dist, operator, local_cluster, tmp_path):
    (archive,) = dist.glob("kubectl-fedjob-*.tar.gz")
    manifest = yaml.safe_load((dist / "fedjob.yaml").read_text())["spec"]["platforms"][0]
    assert manifest["uri"] == f"https://downloads.example.org/{archive.name}"
    subprocess.run(["tar", "-xzf", archive, "-C", tmp_path], check=True)
    assert not [path for path in tmp_path.rglob("*") if path.is_symlink()], (
        "krew cannot unpack them"
    )
    environment = {
        "PATH": str(programs()),
        "KUBECONFIG": str(local_cluster.kubeconfig),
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


def test_the_image_can_be_loaded(dist, local_cluster):
    (archive,) = dist.glob("fedcore-operator-*.tar")
    local_cluster.load(archive)
