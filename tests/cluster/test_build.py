import shutil

import pytest
import yaml

from tests.cluster import build
from tests.cluster.errors import ClusterError
from tests.cluster.modules import SCHEDULER_PLUGINS
from tests.cluster.places import COMPONENTS, REPOSITORY
from tests.lanes.table import group_of


@pytest.fixture
def components(tmp_path, monkeypatch):
    """A copy of the modules that may be changed, and an empty cache."""
    copy = tmp_path / "components"
    shutil.copytree(COMPONENTS, copy)
    monkeypatch.setattr(build, "COMPONENTS", copy)
    monkeypatch.setenv("FEDCORE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("FEDCORE_KUBERNETES", "1.31")
    return copy


def modules():
    return build.tools_module(), build.kubernetes_module()


def test_programs_are_compiled_anew_if_their_module_changes(components, tmp_path):
    files = [
        *components.glob("tools/**/*.*"),
        *components.glob("kubernetes/1.31.*"),
        components / "kubernetes/main.go",
    ]
    for file in files:
        before = [module.fingerprint() for module in modules()]
        assert build.target().parent == tmp_path / "cache/cluster"
        file.write_text(file.read_text() + "\n// changed\n")
        changed = [
            old != module.fingerprint() for old, module in zip(before, modules(), strict=True)
        ]
        assert changed == [folder in file.parts for folder in ("tools", "kubernetes")], file


def test_another_etcd_changes_the_programs_of_the_default_version(components, monkeypatch):
    monkeypatch.delenv("FEDCORE_KUBERNETES")
    before = build.target()
    with (components / "etcd/go.mod").open("a") as requirements:
        requirements.write("// changed\n")
    assert build.target() != before


def test_other_versions_and_other_files_change_nothing(components):
    before = build.target()
    (components / "tools/init/init.orig").write_text("left by an editor")
    (components / "kubernetes/1.35.mod").write_text("")
    assert build.target() == before


def test_another_version_of_kubernetes_keeps_the_tools(monkeypatch):
    monkeypatch.setenv("FEDCORE_KUBERNETES", "1.31")
    old = build.target().name.split("-")
    assert (
        "gitMajor=1 -X k8s.io/component-base/version.gitMinor=31"
        in build.kubernetes_module().linker_flags
    )
    monkeypatch.delenv("FEDCORE_KUBERNETES")
    default = build.target().name.split("-")
    assert old[0] == default[0]
    assert old[1] != default[1]
    monkeypatch.setenv("FEDCORE_KUBERNETES", "1.2")
    with pytest.raises(ClusterError, match=r"the tests have 1\.31, 1\.34, 1\.35, 1\.37"):
        build.target()


def test_the_long_tests_run_on_the_version_of_the_eks_example():
    example = yaml.safe_load((REPOSITORY / "examples/eks/cluster.yaml").read_text())
    assert (
        f"EKS_VERSION := {example['metadata']['version']}\n"
        in (REPOSITORY / "Makefile").read_text()
    )


def test_the_weekly_workflow_has_the_version_that_the_gang_scheduler_needs():
    shard = group_of("e2e/test_gang_scheduling.py::test_", "long-e2e")
    minor_version = SCHEDULER_PLUGINS.version.split(".")[1]
    workflow = (REPOSITORY / ".github/workflows/weekly.yaml").read_text()
    assert f"shard-{shard.name} FEDCORE_KUBERNETES=1.{minor_version}" in workflow


def test_the_oldest_version_is_that_of_the_chart():
    chart = yaml.safe_load((REPOSITORY / "charts/fedcore/Chart.yaml").read_text())
    oldest = min(
        COMPONENTS.glob("kubernetes/1.*.mod"), key=lambda path: int(path.stem.split(".")[1])
    )
    assert chart["kubeVersion"] == f">={oldest.stem}.0-0"
