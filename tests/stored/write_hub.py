"""The example of a hub with its sites, which are all killed while they have three jobs.

``described`` is an analysis that has ended. ``waiting`` is one that the last site has yet to
approve. ``trained`` is a task with masks, in its third round.
"""

import json
import shutil

from support.waiting import eventually
from tests.stored.commit import holding, kill_trees
from tests.stored.scenarios import SCENARIOS, SITES, STEWARD, write_job

_ADDRESS = "https://127.0.0.1:18470"
"""The sites store it. The kernel gives no other test a port that low."""
_STUDY = {"purpose": "Keep an example.", "contact": "Study office"}
_CODEBOOK = {"variables": {"age": {"range": [0, 120]}, "ill": {"categories": ["0", "1"]}}}
_ANALYSIS = {"study": _STUDY | {"codebook": _CODEBOOK}, "workers": {"replicas": len(SITES)}}


def write_hub(commit, folder):
    folder.mkdir(parents=True)
    commit.run(folder, "hub", "init", "--address", _ADDRESS, "--sites", ",".join(SITES))
    for index, site in enumerate(SITES):
        (folder / site).mkdir()
        rows = [f"{30 + (row * (7 + index)) % 50},{row % 2}\n" for row in range(120)]
        (folder / site / "table.csv").write_text("".join(["age,ill\n", *rows]))
        invitation = "../federation.invitation"
        commit.run(folder / site, "site", "join", invitation, site, "--code-reviewer", STEWARD)
        commit.run(folder / site, "site", "add-dataset", "default", "table.csv")
        with (folder / site / "site.yaml").open("a") as policy:
            policy.write("sandbox: {enabled: false}\n")

    replies = [f"{site}/{site}.reply" for site in SITES]
    processes = [commit.start(folder, "hub", "serve", "--page-port=0", *replies)]
    try:
        eventually((folder / "hub/server.json").exists)
        words = ["site", "run", "--console-port=0"]
        processes += [commit.start(folder / site, *words) for site in SITES]
        _play_jobs(commit, folder)
    finally:
        kill_trees(*processes)
    shutil.rmtree(folder / "projects")


def _play_jobs(commit, folder):
    def submit(name, *, approvers, has_code=False):
        commit.run(folder, "run", "--on", "hub", f"projects/{name}", "--detach")
        for site in approvers:
            for verb in ["review", "approve"] if has_code else ["approve"]:
                words = ["site", verb, name, "--yes", "--by", STEWARD]
                eventually(lambda site=site, words=words: commit.succeeds(folder / site, *words))

    def is_done(name):
        [status] = folder.glob(f"hub/jobs/*-{name}/status.json")
        states = [answer["state"] for answer in json.loads(status.read_text())["answers"].values()]
        return states == ["done"] * len(SITES)

    for name, column in {"described": "age", "waiting": "ill"}.items():
        (folder / "projects" / name).mkdir(parents=True)
        task = {"analysis": "statistics", "parameters": {"variables": column}}
        write_job(folder / "projects" / name, name, _ANALYSIS | {"task": task})
    submit("described", approvers=SITES)
    eventually(lambda: is_done("described"))

    masked = SCENARIOS["masked-killed"]
    project = masked.write_project(folder / "projects/trained")
    spec = json.loads((project / "job.yaml").read_text())["spec"]
    write_job(project, "trained", spec | {"study": _STUDY | {"sums": 2}})
    with holding("training") as wait_until_held:
        submit("trained", approvers=SITES, has_code=True)
        wait_until_held()
    submit("waiting", approvers=SITES[:-1])
