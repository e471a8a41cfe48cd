"""What a release changes in its copy of the checkout. tests/e2e/test_release.py publishes one."""

import shutil

import pytest
import yaml

from hack.release import build, publish
from hack.release.commands import ROOT, ReleaseError
from hack.release.staging import (
    UNPUBLISHED,
    Destination,
    git_tag,
    pin_chart,
    published_text,
    release_notes,
)
from images.build import CHART_VALUES, version
from tests.docs.pages import Page

DESTINATION = Destination("registry.example.org/ml", "https://git.example.org/ml/fedcore")
FILES = f"https://git.example.org/ml/fedcore/blob/{git_tag()}"
TAGS = {f"fedcore-{name}": f"1.2.3@sha256:{name}" for name in CHART_VALUES}
READMES = sorted(
    path.relative_to(ROOT)
    for pattern in ("README.md", "studies/README.md", "charts/*/README.md")
    for path in ROOT.glob(pattern)
)


def images_in(values):
    if isinstance(values, dict):
        if "repository" in values:
            yield values
        for value in values.values():
            yield from images_in(value)


@pytest.mark.parametrize(("name", "images"), [("fedcore", 4), ("fedcore-site", 1)])
def test_every_image_of_a_chart_is_pinned(tmp_path, name, images):
    chart = shutil.copytree(ROOT / "charts" / name, tmp_path / name)
    pin_chart(chart, DESTINATION, TAGS)

    pinned = list(images_in(yaml.safe_load((chart / "values.yaml").read_text())))
    assert len(pinned) == images
    for image in pinned:
        registry, _, repository = image["repository"].rpartition("/")
        assert (registry, image["tag"]) == (DESTINATION.registry, TAGS[repository])
        assert image["digest"] == "", "it would override a tag that the user sets"
    assert yaml.safe_load((chart / "Chart.yaml").read_text())["home"] == DESTINATION.repository_url


def test_a_chart_whose_image_was_not_built_is_refused(tmp_path):
    chart = shutil.copytree(ROOT / "charts/fedcore-site", tmp_path / "fedcore-site")
    with pytest.raises(ReleaseError, match="needs the image fedcore-worker"):
        pin_chart(chart, DESTINATION, {})


@pytest.mark.parametrize("path", READMES, ids=str)
def test_a_published_readme_needs_no_checkout(path):
    text = (ROOT / path).read_text()
    published = Page(str(path), published_text(text, path.parent.as_posix(), DESTINATION))

    assert UNPUBLISHED not in published.text
    assert "OWNER" not in published.text
    assert len(published.blocks) == len(Page(str(path), text).blocks)
    for link in published.links:
        assert link.startswith(("https://", "#")), link
        if link.startswith(FILES):
            file = link.removeprefix(f"{FILES}/").partition("#")[0].removesuffix("?raw=true")
            assert (ROOT / file).exists(), link


def test_the_notes_say_how_to_install_and_what_is_new():
    notes = release_notes(DESTINATION)
    assert f"oci://registry.example.org/ml/charts/fedcore --version {version()}" in notes
    assert "\n### " in notes
    assert "\n## " not in notes, "only this version's entry, without its heading"


def test_a_tag_of_another_version_pushes_nothing(capsys):
    with pytest.raises(SystemExit):
        build.main(["--registry=unreachable", "--repository-url=nowhere", "--git-tag=v99.0.0"])
    assert f"the tag is v99.0.0, but fedcore/version.py has {version()}" in capsys.readouterr().err


def test_an_unfinished_build_is_not_published(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(publish, "DIST", tmp_path)
    assert publish.main(["--registry=unreachable"]) == 1
    assert "run `make release` first" in capsys.readouterr().err
