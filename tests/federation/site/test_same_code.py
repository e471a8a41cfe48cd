"""Which files of a task are compared between sites, and which site is paused."""

import json
from itertools import count
from pathlib import Path

import pytest

from fedcore.federation.code_reports import CodeReports
from fedcore.federation.offers import Offer
from fedcore.federation.site.same_code import find_difference, read_code
from fedcore.spec.loading import parse_job

CODE = {
    "own_task.py": "import numpy, own_loader\ndef task():\n    from own_models.nets import Net\n",
    "own_loader.py": "import own_database\n",
    "own_database.py": "",
    "own_models/__init__.py": "",
    "own_models/nets.py": "from . import layers\n",
    "own_models/layers.py": "SIZE = 1\n",
}
OLD, NEW = {"task.py": "0" * 16}, {"task.py": "1" * 16}


def code_in(folder, files, entrypoint="own_task:task", may_differ=()):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return read_code(entrypoint, folder, may_differ)


def spec_with(code=None, suspended=""):
    sites = [
        {"name": name, "indexes": str(index), "suspended": name == suspended}
        for index, name in enumerate("abc")
    ]
    workers = {"replicas": 3, "sites": sites, "code": code or {}}
    spec = {
        "rounds": 1,
        "task": {"entrypoint": "own_task:task"},
        "workers": workers,
        "security": {"secureAggregation": {"mode": "off"}},
    }
    return parse_job(
        {
            "apiVersion": "fedcore.dev/v1alpha1",
            "kind": "FederatedJob",
            "metadata": {"name": "study"},
            "spec": spec,
        },
        "",
    ).spec


@pytest.mark.parametrize("folder", ["checkout", "site-packages", "target"])
def test_the_code_is_the_same_however_it_is_installed(tmp_path, folder):
    plain = code_in(tmp_path / "plain", CODE)
    assert plain.keys() == CODE.keys()
    library = {
        "numpy/__init__.py": "",
        "numpy-2.dist-info/RECORD": "numpy/__init__.py,,",
        "own-1.dist-info/RECORD": ",,\n".join(CODE),
    }
    own = {
        "test_task.py": "",
        "plot.py": "",
        "own_models/tests/data.py": "",
        "own_models/a.csv": "1",
        "README.md": "",
        "out.json": "",
    }
    windows = {name: text.replace("\n", "\r\n") for name, text in CODE.items()}
    assert (
        code_in(tmp_path / folder, windows | own if folder == "checkout" else CODE | library)
        == plain
    )


def test_each_file_counts_unless_it_may_differ(tmp_path):
    before = code_in(tmp_path, CODE)
    after = code_in(tmp_path, {"own_models/layers.py": "SIZE = 20\n"})
    assert [name for name in before if before[name] != after[name]] == ["own_models/layers.py"]
    assert CODE.keys() - code_in(tmp_path, {}, may_differ=["*loader.py"]).keys() == {
        "own_loader.py",
        "own_database.py",
    }


def test_scripts_and_built_in_tasks(tmp_path):
    files = {"src/train.py": "import near", "src/near.py": "", "src/unused.py": ""}
    assert code_in(tmp_path, files, "src/train.py").keys() == {"src/train.py", "src/near.py"}
    assert {
        Path(name).parent.as_posix()
        for name in code_in(tmp_path, {}, "fedcore.tasks.mnist:numpy_task")
    } == {"fedcore/tasks/mnist"}


def test_the_report_of_a_large_project_is_accepted_and_covers_all_files(tmp_path):
    before = code_in(tmp_path, CODE | {f"own_models/m{number:03}.py": "" for number in range(300)})
    after = code_in(tmp_path, {"own_models/m299.py": "changed"})
    assert differences(CodeReports(), spec_with(), a=before, c=before, b=after)["b"].endswith(
        "(other files) changed"
    )


def differences(hub, spec, **sites):
    """Let the sites poll a few times, and return what each is told."""
    for _ in range(3):
        told = {
            name: find_difference(hub.answer(spec, name, json.dumps(code)), code)
            for name, code in sites.items()
        }
    return {name: text for name, text in told.items() if text != ""}


def test_the_minority_is_paused_and_in_a_tie_the_site_that_has_changed():
    hub, spec = CodeReports(count(step=60).__next__), spec_with()
    assert find_difference(hub.answer(spec, "a", ""), OLD) is None
    assert differences(hub, spec, a=OLD, b=OLD) == {}
    assert differences(hub, spec, a=NEW, b=OLD) == {
        "a": "its code differs from that of b: task.py changed"
    }
    assert differences(hub, spec, a=NEW, b=OLD, c=NEW).keys() == {"b"}
    assert differences(hub, spec_with(suspended="c"), a=NEW, b=OLD).keys() == {"a"}
    assert differences(hub, spec_with({"mayDiffer": ["*"]}), a=NEW, b=OLD) == {}


def test_no_site_is_cleared_too_early():
    now = 0.0
    hub, spec = CodeReports(lambda: now), spec_with()

    def told(site, code):
        return find_difference(hub.answer(spec, site, json.dumps(code)), code)

    assert (told("a", NEW), told("b", OLD)) == (None, None), "the others may be about to report"
    now = 60.0
    assert (told("a", NEW), bool(told("b", OLD))) == ("", True)
    assert told("c", OLD) is None, "a is still training"
    assert told("a", NEW)
    assert (told("b", OLD), told("c", OLD)) == ("", "")
    assert told("c", NEW) is None
    now = 120.0
    assert told("c", NEW) == "", "b has gone away"


def test_a_site_starts_no_worker_before_its_code_is_known_to_match(
    stepped_site, tmp_path, monkeypatch
):
    right = code_in(tmp_path / "code", CODE)
    monkeypatch.syspath_prepend(tmp_path / "code")
    policy = (
        "jobs: [{name: NAME, approval: none, entrypoint: 'own_task:task', limits: {epochs: 9, "
        "rounds: 1}}]"
    )
    hub, spec = CodeReports(), spec_with()

    def poll():
        expected = hub.answer(spec, "c", stepped_site.hub.report.code.get("u", ""))
        return stepped_site.offer(
            Offer.of(
                spec,
                spec.workers.sites[2],
                uid="u",
                name="study",
                coordinator_key="k",
                code=expected,
            )
        )

    (tmp_path / "site.yaml").write_text(policy)
    poll()
    assert not stepped_site.hub.report.code, (
        "a hub learns nothing about code that the policy does not allow"
    )
    (tmp_path / "site.yaml").write_text(policy.replace("NAME", "study"))
    differences(hub, spec, a=right, b=right)
    code_in(tmp_path / "code", {"own_database.py": "PORT = 1"})
    poll()
    assert (poll().why, stepped_site.started) == (
        "its code differs from that of a: own_database.py changed",
        [],
    )
    code_in(tmp_path / "code", CODE)
    assert (poll().state, stepped_site.started) == ("refused", [])
    assert (poll().state, stepped_site.started) == ("approved", ["worker-2"])
