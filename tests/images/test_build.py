"""What `make images` takes and refuses, before anything is built.

That it builds and pushes: tests/e2e/test_registry.py.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from fedcore.version import RELEASE
from images import build
from support.limits import HANG_SECONDS

ROOT = Path(__file__).parents[2]
DIGEST = f"sha256:{'0' * 64}"


def images(*arguments):
    return subprocess.run(
        [sys.executable, ROOT / "images/build.py", *arguments],
        capture_output=True,
        text=True,
        timeout=HANG_SECONDS,
    )


def test_the_default_tag_is_the_version_of_the_package():
    assert build.version() == RELEASE
    assert (
        build.IMAGES["worker-numpy"].reference("r", build.version())
        == f"r/fedcore-worker:{RELEASE}-numpy"
    )


@pytest.mark.long
def test_help_names_every_image_and_option():
    said = images("--help").stdout
    for word in (
        *build.IMAGES,
        "--registry",
        "--tag",
        "--base-image",
        "--torch-from",
        "--push",
        "--plain-http",
        "--values",
    ):
        assert word in said, word


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        pytest.param(["--push"], "--push needs --registry", id="nowhere to push to"),
        pytest.param(
            ["--registry=r.example.com", "--push", "--plain-http"],
            "--plain-http requires",
            id="another machine without TLS",
        ),
        pytest.param(
            ["--registry=localhost.example.com:1/a", "--push", "--plain-http"],
            "--plain-http requires",
            id="a likely name",
        ),
        pytest.param(
            ["wroker"],
            "unknown image wroker; choose from operator, coordinator, worker",
            id="a typo",
        ),
        pytest.param(["--torch-from=conda"], "invalid choice", id="another torch"),
    ],
)
def test_rejects_invalid_arguments(arguments, words):
    done = images(*arguments)
    assert done.returncode == 2, done.stdout
    assert words in done.stderr


def test_names_the_builders_if_none_is_installed(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["build.py"])
    monkeypatch.setattr(build.shutil, "which", lambda name: None)
    with pytest.raises(SystemExit, match=r"buildah is not installed; podman .* docker"):
        build.main()


def test_a_build_that_fails_is_named(monkeypatch, capsys):
    def fails(command, **_):
        raise subprocess.CalledProcessError(125, command)

    monkeypatch.setattr(sys, "argv", ["build.py", "operator"])
    monkeypatch.setattr(build.shutil, "which", lambda name: name)
    monkeypatch.setattr(build, "build", lambda *_: fails(["buildah", "build"]))
    assert build.main() == 1
    said = capsys.readouterr().err
    assert f"localhost/fedcore-operator:{RELEASE}: `buildah build` ended with 125" in said
    assert "GB free" in said


@pytest.mark.parametrize(
    ("pushed", "worker"),
    [
        pytest.param(
            ["operator", "coordinator", "worker", "worker-numpy"],
            "worker",
            id="with torch, if there is one",
        ),
        pytest.param(
            ["operator", "coordinator", "worker-numpy"], "worker-numpy", id="else the small one"
        ),
    ],
)
def test_the_charts_values_name_the_digests(pushed, worker):
    digests = {name: f"sha256:{place:064d}" for place, name in enumerate(pushed)}
    versions = {name: {"digest": digest} for name, digest in digests.items()}
    values = build.chart_values(versions, "r.example.com/team")
    assert values["image"] == {
        "repository": "r.example.com/team/fedcore-operator",
        "digest": digests["operator"],
    }
    assert values["profiles"]["default"] == {
        "coordinator": {
            "image": {
                "repository": "r.example.com/team/fedcore-coordinator",
                "digest": digests["coordinator"],
            }
        },
        "workers": {
            "image": {"repository": "r.example.com/team/fedcore-worker", "digest": digests[worker]}
        },
    }
    assert build.chart_values({"worker-numpy": {"digest": DIGEST}}, "r").keys() == {"profiles"}, (
        "what was not pushed is left to the chart"
    )


@pytest.mark.parametrize("folder", sorted({image.folder for image in build.IMAGES.values()}))
def test_each_dockerfile_has_a_public_base_and_no_root_and_python_is_built_apart(folder):
    text = (ROOT / "images" / folder / "Dockerfile").read_text()
    base, stages = (r"debian:\w+-slim", 1) if folder == "gateway" else (r"python:3\.\d+-slim", 2)
    assert re.search(rf"^ARG BASE_IMAGE=docker\.io/library/{base}$", text, re.MULTILINE)
    assert len(re.findall(r"^FROM \$\{BASE_IMAGE\}", text, re.MULTILINE)) == stages
    assert "\nUSER 65532:65532\n" in text.rpartition("\nFROM ")[2]
