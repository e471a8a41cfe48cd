"""Links as a forge shows them: relative ones lead to a file of the checkout, anchors to a heading;
others are well formed, as there is no network to try them with. The site has links of its own
making: test_site.py.
"""

import posixpath
import re
from functools import cache
from urllib.parse import urlsplit

import pytest

from tests.cluster.places import REPOSITORY
from tests.docs.pages import Page, pages

PAGES = {page.path: page for page in pages()}


@cache
def anchors_of(file):
    path = file.relative_to(REPOSITORY).as_posix()
    page = PAGES.get(path) or Page(path, file.read_text(encoding="utf-8"))
    return page.anchors


def broken(page):
    """Links of a page that lead nowhere."""
    for link in page.links:
        parts = urlsplit(link)
        if parts.scheme or parts.netloc:
            continue
        target = (
            (REPOSITORY / page.path).parent / parts.path if parts.path else REPOSITORY / page.path
        )
        target = target.resolve()
        if not target.is_relative_to(REPOSITORY) or not target.exists():
            yield link
            continue
        names_a_heading = parts.fragment and target.suffix == ".md"
        if names_a_heading and parts.fragment not in anchors_of(target):
            yield link


@pytest.mark.parametrize("page", PAGES.values(), ids=str)
@pytest.mark.studies
def test_links_lead_somewhere(page):
    assert list(broken(page)) == []


def test_links_to_elsewhere_are_well_formed():
    external = {
        link
        for page in PAGES.values()
        for link in page.links
        if urlsplit(link).scheme or urlsplit(link).netloc
    }
    assert external
    wrong = {
        link
        for link in external
        if not re.fullmatch(r"https://[a-z0-9.-]+\.[a-z]{2,}(/[\w./#%?=&~+@:-]*)?", link)
    }
    assert wrong == set()


def test_every_page_is_within_three_clicks_of_the_readme():
    reached = {"README.md"}
    for _ in range(3):
        links = (
            posixpath.join(posixpath.dirname(path), urlsplit(link).path)
            for path in reached
            for link in PAGES[path].links
        )
        reached |= set(map(posixpath.normpath, links)) & PAGES.keys()
    assert {path for path in PAGES if path.startswith("docs/")} - reached == set()
