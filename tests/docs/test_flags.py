"""Flags of kubectl and helm in the pages, in blocks and in running text, are flags of theirs;
values are values of the chart.
"""

import re
import shlex
import subprocess
from itertools import pairwise

import pytest

from support.limits import HANG_SECONDS
from tests.docs.pages import pages
from tests.docs.session import SHELL, run

pytestmark = [pytest.mark.studies, pytest.mark.integration]

PROGRAMS = ("kubectl", "helm")
COMMAND = re.compile(r"^(?:kubectl|helm) ", re.MULTILINE)
TRAINS = re.compile(r"^(?:\S*/)?(?:fedcore|python) ", re.MULTILINE)
INLINE = re.compile(r"(?:kubectl|helm) [a-z]")
DEEPER = {
    "create": 2,
    "config": 2,
    "rollout": 2,
    "certificate": 2,
    "create secret": 3,
    "get values": 2,
}
"""Commands with commands of their own, and how many words name one."""
PLUGINS = {"fedjob", "krew"}


def of_clusters(page):
    """Blocks of a page with such commands, and what they need: files that the page shows,
    variables; nothing that trains.
    """
    commands = [
        block for block in page.blocks if block.language in SHELL and not TRAINS.search(block.text)
    ]
    files = [block for block in page.blocks if block.language == "yaml" and block.title]
    return [*files, *commands] if any(COMMAND.search(block.text) for block in commands) else []


PAGES = [page for page in pages() if of_clusters(page) or any(map(INLINE.match, page.code))]


@pytest.fixture(scope="module")
def known(apiserver):
    """Flags of a command, by the program itself."""
    paths = {"kubectl": apiserver.kubectl_program, "helm": apiserver.helm_program}
    cache = {}

    def known(program, *words):
        key = (program, *words)
        if key not in cache:
            said = subprocess.run(
                [paths[program], *words], capture_output=True, text=True, timeout=HANG_SECONDS
            )
            assert said.returncode == 0, key
            cache[key] = set(re.findall(r"(?<![\w-])--?[a-z][\w-]*", said.stdout))
        return cache[key]

    def flags(program, *verbs):
        return known(program, *verbs, "--help") | (
            known(program, "options") if program == "kubectl" else set()
        )

    return flags


def check(words, known):
    program, verb, *rest = words
    if verb in PLUGINS or not re.fullmatch(r"[a-z-]+", verb):
        return
    depth = DEEPER.get(" ".join(words[1:3]), DEEPER.get(verb, 1))
    verbs = [word for word in words[1 : depth + 1] if re.fullmatch(r"[a-z][a-z-]*", word)]
    flags = known(program, *verbs)
    for flag in (word.partition("=")[0] for word in rest if re.match(r"--?[a-z]", word)):
        assert flag in flags, (words, flag)


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_flags_are_those_of_the_program(page, known, tmp_path):
    blocks = of_clusters(page)
    session = run(blocks, tmp_path / "checkout")
    assert session.code == 0, session.said
    commands = [words for words in session.commands if words[0] in PROGRAMS]
    assert commands or not blocks
    for words in [*commands, *(shlex.split(text) for text in page.code if INLINE.match(text))]:
        check(words, known)


@pytest.mark.parametrize("page", PAGES, ids=str)
def test_values_of_the_chart_are_values(page, apiserver, tmp_path):
    """Those of each install and upgrade, by ``--set`` and by files: the chart refuses keys that it
    does not know.
    """
    session = run(of_clusters(page), tmp_path / "checkout")
    for words in [
        *session.commands,
        *(shlex.split(text) for text in page.code if text.startswith("helm ")),
    ]:
        if words[0] == "helm" and words[1] in {"install", "upgrade"} and "charts/fedcore" in words:
            given = []
            for word, following in pairwise([*words, ""]):
                if word.startswith("--set"):
                    given += [word] if "=" in word else [word, following]
                elif word == "--values" and (session.folder / following).exists():
                    # What `make images` writes is not there.
                    given += [word, session.folder / following]
            apiserver.helm("template", "fedcore", session.folder / "charts/fedcore", *given)
