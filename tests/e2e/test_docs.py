"""The pages for a cluster as a reader types them, and the commands in the chart's notes.

The pages are the quick start, the installation guide, and EKS as far as it goes without AWS.

On a cluster of their own, as each makes a release that serves all namespaces; what cannot run there
is rehearsed (tests/docs/session.py).
"""

import itertools
import re
import shlex

import pytest
import yaml

from images.build import CHART_VALUES
from support.waiting import eventually
from tests.cluster.fixtures import uninstall_all, without_release
from tests.cluster.images import reference
from tests.docs.pages import Block, pages
from tests.docs.session import SHELL, run
from tests.e2e.figures import record_figure
from tests.e2e.jobs import Job

pytestmark = pytest.mark.e2e

IMAGES = {
    "operator": CHART_VALUES["operator"],
    "coordinator": CHART_VALUES["coordinator"],
    "worker-numpy": CHART_VALUES["worker"],
}
WATCH_SECONDS = 10
"""A reader ends ``--watch`` when nothing more happens; so long it is looked at, then it is
interrupted."""
SECONDS = 540.0
PLAIN_INSTALLATION = "helm install fedcore charts/fedcore"
PAGES = {page.path: page for page in pages()}
EKS = (
    "## 1. What you need",
    "## 3. Images",
    "## 5. The operator",
    "## 6. A first job",
    "## Clean up",
)
"""The other sections need AWS, or images from public registries."""


@pytest.fixture(scope="module")
def cluster(cluster):
    with without_release(cluster) as running:
        # As on EKS.
        for node, capacity in zip(running.nodes, ("ON_DEMAND", "SPOT", "SPOT"), strict=True):
            running.kubectl("label", "node", node, f"eks.amazonaws.com/capacityType={capacity}")
        yield running


def cluster_programs(cluster):
    """Return kubectl and helm for a session, which reach a cluster."""
    environment = f"export KUBECONFIG={shlex.quote(str(cluster.kubeconfig))}"
    kubectl = shlex.quote(str(cluster.kubectl_program))
    helm = shlex.quote(str(cluster.helm_program))
    watch = (
        f'*--watch*) timeout --signal=INT {WATCH_SECONDS} {kubectl} "$@"; test $? -eq 124; exit;;'
    )
    return {
        "kubectl": f'{environment}\ncase "$*" in {watch} esac\nexec {kubectl} "$@"',
        "helm": f'{environment}\nexec {helm} "$@"',
    }


@pytest.fixture
def typed(cluster, tmp_path):
    """Type blocks of a page, with the images of this checkout as those that were pushed."""
    programs = cluster_programs(cluster)
    # Where a page takes the images by their names alone, without a registry.
    with_images = 'case "$1" in install|upgrade) set -- "$@" --values build/images.yaml;; esac'
    programs["helm"] = f"{with_images}\n{programs['helm']}"
    sessions = itertools.count()

    def typed(blocks):
        pushed = Block(
            "the images that the nodes have",
            0,
            "yaml",
            "build/images.yaml",
            yaml.safe_dump(values()),
        )
        wanted = [
            block
            for block in blocks
            if block.language in SHELL and not re.search("^fedcore ", block.text, re.MULTILINE)
        ]
        assert wanted
        checkout = tmp_path / f"checkout-{next(sessions)}"
        session = run([pushed, *wanted], checkout, programs=programs, seconds=SECONDS)
        print(session.said)
        assert session.code == 0, session.said[-6000:]
        ran = sum(words[0] in programs for words in session.commands)
        record_figure("commands that ran on a cluster", ran, f"in {blocks[0].page}")
        return session.said

    yield typed
    uninstall_all(cluster)


def values():
    """What ``make images`` would have written to build/images.yaml, by tags as the nodes have no
    registry.
    """
    made = {}
    for name, way in IMAGES.items():
        around = made
        for step in way:
            around = around.setdefault(step, {})
        repository, _, tag = reference(name).rpartition(":")
        around |= {"repository": repository, "tag": tag}
    return made


def sections(page, headings):
    """Blocks below some headings."""
    chosen, inside = set(), False
    for number, line in enumerate(page.text.splitlines(), 1):
        inside = line in headings if line.startswith("## ") else inside
        chosen |= {number} if inside else set()
    return [block for block in page.blocks if block.line in chosen]


def assert_succeeds_and_leaves_no_unmet_budget(cluster, namespace):
    job = Job(cluster, namespace, "minimal")
    assert job.wait_end() == "Completed"

    def has_settled():
        if any(pod["status"]["phase"] == "Running" for pod in job.pods()):
            return False
        # Without running workers, no budget could be met.
        return not job.get("poddisruptionbudgets")["items"]

    eventually(has_settled, "no running pod and no unmet disruption budget")


def test_the_quick_start_on_a_cluster(typed, cluster):
    installation, start, *rest = sections(
        PAGES["docs/tutorials/quickstart.md"], ["## On a cluster"]
    )
    typed([installation, start])
    assert_succeeds_and_leaves_no_unmet_budget(cluster, "default")

    said = typed(rest)
    assert "✔ Succeeded: 3 rounds" in said
    assert "Job minimal" in said
    assert "condition met" in said
    assert "round_closed" in said
    assert "Completed" in said
    assert "federatedjobs" not in cluster.kubectl("get", "crd", "--output=name")


@pytest.mark.long
def test_a_plain_installation_and_the_commands_in_its_notes(typed, cluster):
    said = typed([Block("a plain installation", 0, "sh", None, PLAIN_INSTALLATION)])
    notes = said.partition("NOTES:")[2]
    *commands, remove_crds = re.findall(r"^  ((?:kubectl|helm) .*)$", notes, re.MULTILINE)

    said = typed([Block("the notes", 0, "sh", None, "\n".join(commands))])
    assert "federatedjob.fedcore.dev/minimal condition met" in said
    assert_succeeds_and_leaves_no_unmet_budget(cluster, "training")
    assert cluster.get("pods", "--namespace=default", "--selector=fedcore.dev/job")["items"] == []

    typed([Block("the notes", 0, "sh", None, remove_crds)])
    assert "federatedjobs" not in cluster.kubectl("get", "crd", "--output=name")
    # The EKS guide creates this namespace too.
    cluster.kubectl("delete", "namespace", "training")


@pytest.mark.long
def test_the_page_about_installing(typed):
    said = typed(PAGES["docs/guides/install.md"].blocks)
    assert "Phase:" in said
    assert "Succeeded" in said
    assert "minimal" in said
    assert "secret/fedcore-ca created" in said


@pytest.mark.long
def test_the_operator_and_a_first_job_as_on_eks(typed, cluster):
    said = typed(sections(PAGES["docs/guides/eks.md"], EKS))
    assert "federatedjob.fedcore.dev/numpy condition met" in said
    assert "ok: profile gpu-spot in namespace training: its volume is writable" in said
    assert re.search(r"^numpy-coordinator-1 .* node-1 ", said, re.MULTILINE), "on demand"
    assert "training" not in cluster.kubectl("get", "namespaces", "--output=name")
