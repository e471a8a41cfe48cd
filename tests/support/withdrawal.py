"""Jobs whose code copies a marked row wherever it can, and what a withdrawal may leave of them."""

import re

from support.local_federation import STEWARD
from support.waiting import eventually
from tests.studies.slurm.federation import HOSPITAL

MARK = b"77.123456789"

# In round 2, a site waits for as long as the file `hold` is in its code's own folder.
_COPY_ROWS = """
import os, pathlib, time, numpy as np

def copy_rows(table, state):
    text = pathlib.Path(table).read_text()
    pathlib.Path(state, "cache/deep").mkdir(parents=True, exist_ok=True)
    pathlib.Path(state, "cache/deep/rows").write_text(text)
    pathlib.Path(__file__).with_name("rows").write_text(text)
    print("last row:", text.split()[-1])
    return np.frombuffer(text.encode(), np.uint8).copy()

def wait_if_held(state):
    print("round 2 is under way")
    while os.path.exists(f"{state}/hold"):
        time.sleep(0.1)
"""
_SCRIPT = """
import sys, fedcore

class Memory:
    def state_dict(self):
        self.was_saved = True
        return {"rows": rows}
    def load_state_dict(self, state):
        pass

def steps(epoch):
    yield from range(4)
    # Round 2 goes on until the worker can afford another checkpoint.
    while epoch == 1 and not memory.was_saved:
        time.sleep(0.1)
        yield 4

rows = copy_rows(*sys.argv[1:])
model = {"w": np.zeros(1)}
memory = Memory()
for epoch in fedcore.epochs(3, model, memory, samples=120):
    memory.was_saved = False
    for step in fedcore.batches(steps(epoch)):
        model["w"] += 1
    if epoch == 1:
        wait_if_held(sys.argv[2])
"""
_PRIVATE_TASK = """
from fedcore.tasks import Trained

class task:
    def __init__(self, context):
        self.folder = context.state_dir
        context.state["rows"] = copy_rows(context.data_dir, self.folder)
    def samples(self):
        return 120
    def private_batch_size(self):
        return 60
    def initial_weights(self, seed):
        return {"w": np.zeros(1)}
    def train(self, weights, work):
        for _ in work.private:
            weights["w"] += work.private.noisy_mean(np.zeros(1))
        if work.round == 2:
            wait_if_held(self.folder)
        return Trained(weights, 120)
"""
_SCRIPT_SPEC = {"path": "train.py", "args": ["{data}", "{state}"]}
SCRIPT_JOB = (
    {"rounds": 3, "task": {"script": _SCRIPT_SPEC, "checkpointSeconds": 1e-6}},
    {"train.py": _COPY_ROWS + _SCRIPT},
)
PRIVATE_JOB = {"rounds": 3, "privacy": {"epsilon": 8}}, {"task.py": _COPY_ROWS + _PRIVATE_TASK}

_RECORDS = re.compile(
    r"archive/part-0|policy\.json|roster\.json"
    r"|state/(format\.json|\.format\.lock|\.seed|hospital\.ledger.*|\.worker-0\.(lock|stalls))"
    r"|state/\.worker-0\.requests/counts\.jsonl"
    r"|state/worker-0/\.fedcore/(contract\.json|masked-sums\.[01])"
)
"""All that may stay in the folder of a job that has not ended."""


def hold_in_round_2(federation, site):
    """Start the job, wait until ``site`` is held, and return the file that holds it."""
    with (federation.home / "table.csv").open("ab") as table:
        table.write(MARK + b",1\n")
    federation.configure()
    federation.start_all()
    job_id = eventually(lambda: federation.record(site, federation.job)).id
    site_dir = federation.folder / site / "site"
    code_dir = site_dir if federation.slurm is None else federation.shared / f"fedcore-{site}"
    worker = f"worker-{federation.sites.index(site)}"
    hold = code_dir / job_id / f"state/{worker}/task/hold"
    hold.parent.mkdir(parents=True)
    hold.touch()
    federation.begin()
    log = site_dir / job_id / f"{worker}.log"
    eventually(
        lambda: log.exists() and "round 2 is under way" in log.read_text(),
        log=federation.folder / f"{site}.log",
    )
    return hold


def find_marked(federation):
    """Return the hospital's files that have the marked row, apart from its table."""
    marked = []
    for path in [*federation.home.rglob("*"), *federation.shared.rglob("*")]:
        try:
            if path.is_file() and MARK in path.read_bytes():
                marked.append(path)
        except FileNotFoundError:  # it has just been deleted
            pass
    marked.remove(federation.home / "table.csv")
    return marked


def wait_for_lost_state(federation):
    """Wait until the hospital pauses, because the withdrawal has deleted its script's state."""
    log = federation.folder / f"{HOSPITAL}.log"
    eventually(lambda: "its state of round 1 is gone" in log.read_text(), log=log)


def withdraw_and_check(federation, *, after_crash):
    """Withdraw, and check that the copies of the row go, and that the records stay whole."""
    job = federation.at_hospital()
    folder = federation.home / "site" / job.id
    if after_crash:
        federation.kill(HOSPITAL)
    records = [federation.home / "site/audit.jsonl", *folder.glob("state/*.ledger")]
    before = {path: path.read_bytes() for path in records}
    assert len(find_marked(federation)) >= 6

    federation.steward(HOSPITAL).decline(job.study_id, STEWARD)
    if after_crash:
        federation.start(HOSPITAL)
    log = federation.folder / f"{HOSPITAL}.log"
    eventually(lambda: "work_deleted" in log.read_text(), log=log)
    eventually(lambda: not [*federation.home.glob("site/private/frozen/**/*.csv")])

    assert find_marked(federation) == []
    left = [str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()]
    unknown = [name for name in left if not _RECORDS.fullmatch(name)]
    assert not unknown, f"delete {unknown} after a withdrawal, or list them as records"
    assert "state/worker-0/.fedcore/contract.json" in left
    for path, content in before.items():
        assert path.read_bytes().startswith(content)


def list_answered_rounds(federation):
    return [line["round"] for line in federation.audit("answered") if line["kind"] == "train"]
