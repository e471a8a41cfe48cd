"""Three sites with TLS, from nothing to a model, by the commands of docs/sites.md. Only the address and the site's name are replaced."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from fedcore.local.ports import reserve
from support.coordinator import FEDCORE, until
from support.limits import HANG_SECONDS
from tests.cluster.places import REPOSITORY
from tests.docs.pages import Page
from tests.e2e.figures import record_figure

SITES = ("hospital-a", "hospital-b", "hospital-c")


def steps():
    """Return the commands of each step of the section, by its heading."""
    section = (REPOSITORY / "docs/sites.md").read_text().partition("\n## Set up a study\n")[2].partition("\n## ")[0]
    parts = [part.partition("\n") for part in section.split("\n### ")]
    found = {heading: [line for block in Page("", text).blocks for line in block.text.splitlines()] for heading, _, text in parts}
    return {heading: lines for heading, lines in found.items() if lines}


def test_each_party_needs_three_commands():
    parties = ("The organizer", "Each site")
    lines = {party: [line for heading, own in steps().items() if heading.startswith(party) for line in own] for party in parties}
    assert [len(own) for own in lines.values()] == [3, 3]
    assert sum(map(len, steps().values())) == 6
    assert not any(re.search("[;&|`$]", line) for own in lines.values() for line in own)


@pytest.mark.long
def test_the_commands_lead_to_a_model_once_all_sites_have_the_same_code(tmp_path):
    invite, join, serve, approve = steps().values()
    organizer, started, typed = tmp_path / "organizer", [], dict.fromkeys(("organizer", *SITES), 0)
    reserved = reserve(0, 0)

    def packages(party):
        return sysconfig.get_path("purelib", "venv", {"base": str(tmp_path / f"{party}-python")})

    def start(party, line):
        folder = tmp_path / party
        typed[party] += 1
        line = line.replace("fl.example.org:8470", f"localhost:{reserved.port}")
        program, *words = shlex.split(line if party == "organizer" else line.replace(SITES[0], party))
        own = {"PIP_PREFIX": str(tmp_path / f"{party}-python"), "PYTHONPATH": packages(party)}  # each party has its own machine
        environment = {**os.environ, **own, "FEDCORE_METRICS_PORT": "0"}
        command = [*{"pip": [sys.executable, "-m", "pip"], "fedcore": [FEDCORE]}[program], *words]
        with (tmp_path / f"{party}.log").open("a") as log, (tmp_path / "yes").open() as answers:
            started.append(subprocess.Popen(command, cwd=folder, env=environment, stdin=answers, stdout=log, stderr=log))
        return started[-1]

    def said(party):
        return (tmp_path / f"{party}.log").read_text()

    (tmp_path / "yes").write_text("y\n")
    organizer.mkdir()
    try:
        for line in invite:
            assert start("organizer", line).wait() == 0, said("organizer")
        for site in SITES:
            shutil.copytree(organizer / "study", tmp_path / site / "study")
            shutil.copy(organizer / "study.invitation", tmp_path / site)
            for line in join:
                assert start(site, line).wait() == 0, said(site)
            assert "cannot take part" not in said(site)
            shutil.copy(tmp_path / site / f"{site}.reply", organizer)
        odd = Path(packages("hospital-c"), "task.py")
        right = odd.read_text()
        odd.write_text(f"{right}\nLEARNING_RATE = 10\n")
        hub = start("organizer", *serve)
        for site in SITES:
            start(site, *approve)

        told = "its code differs from the job's: task.py changed"
        until(lambda: told in said("hospital-c") and told in said("organizer"))
        until(lambda: all("worker_started" in said(site) for site in SITES[:2]))
        assert "worker_started" not in said("hospital-c")
        odd.write_text(right)

        assert hub.wait(timeout=HANG_SECONDS) == 0, said("organizer")
        until(lambda: all(list(tmp_path.glob(f"{site}/site/*/report.json")) for site in SITES))
    finally:
        reserved.release()
        for process in started:
            process.terminate()
        for process in started:
            process.wait()
    model = (organizer / "hub/run/model.safetensors").read_bytes()
    assert [path.read_bytes() for path in tmp_path.glob("*/site/*/model.safetensors")] == [model] * 3
    assert [json.loads(path.read_text())["rounds"] for path in tmp_path.glob("*/site/*/report.json")] == [5] * 3
    assert "certificate_loaded" in said("organizer")
    assert len({re.search(r"fingerprint  ((?:\w{4} ){10})", said(site))[1] for site in SITES}) == 1
    assert set(typed.values()) == {3}
    record_figure("commands of the organizer and of each site", max(typed.values()), "in docs/sites.md")
