"""Jobs with a site behind a real Slurm, on a node that has no network and no site's folder."""

import json
import signal

import pytest

from fedcore_studies.federation.offers import IN_QUEUE
from support import withdrawal
from support.local_federation import STEWARD
from support.waiting import eventually
from tests.studies.slurm.federation import HOSPITAL

pytestmark = [pytest.mark.long, pytest.mark.linux]

# At the hospital, step 5 of round 2 lasts as long as the file `hold` is in the script's own folder.
_SCRIPT = """
import os, sys, time, numpy as np, fedcore

table = np.loadtxt(sys.argv[1], delimiter=",", skiprows=1)
generator = np.random.default_rng(0)
model = {"w": np.zeros(2)}
for epoch in fedcore.epochs(3, model, generator, samples=len(table)):
    for step, rows in fedcore.batches(list(enumerate(np.split(table, 10)))):
        model["w"] += 0.1 * (rows.mean(axis=0) - model["w"]) + generator.normal(0, 0.01, 2)
        print(f"step:{epoch}.{step}")
        while (epoch, step) == (1, 5) and os.path.exists(sys.argv[2] + "/hold"):
            time.sleep(0.1)
"""
_SPEC = {"rounds": 3, "task": {"script": {"path": "train.py", "args": ["{data}", "{state}"]}}}
_ALL_STEPS = [f"{epoch}.{step}" for epoch in range(3) for step in range(10)]
_TWO_PROCESSES = """
import sys, numpy as np, torch, fedcore
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
table = torch.from_numpy(np.loadtxt(sys.argv[1], np.float32, delimiter=",", skiprows=1))
rows = TensorDataset(table[:, :1] / 100, table[:, 1:])
loader = DataLoader(rows, 10, sampler=DistributedSampler(rows))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.AdamW(model.parameters())
for epoch in fedcore.epochs(2, model, optimizer, loader):
    loader.sampler.set_epoch(epoch)
    for ages, is_ill in fedcore.batches(loader):
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(ages), is_ill).backward()
        optimizer.step()
"""


def run_without_slurm(federate, spec, files):
    control = federate(None, spec, files)
    control.begin()
    model = control.finish()
    control.close()
    return model


@pytest.fixture
def held(federate, slurm):
    """A job whose hospital is in the middle of round 2, until the file `held.hold` is deleted."""
    federation = federate(slurm, _SPEC, {"train.py": _SCRIPT})
    federation.configure()
    federation.start_all()
    job_id = eventually(federation.at_hospital).id
    federation.hold = federation.shared / f"fedcore-{HOSPITAL}/{job_id}/state/worker-0/task/hold"
    federation.hold.parent.mkdir(parents=True)
    federation.hold.touch()
    federation.begin()
    eventually(lambda: "1.5" in federation.list_steps(), log=federation.folder / "hospital.log")
    return federation


def await_queue(federation):
    """Wait until both the steward and the organizer read that the hospital is queued."""
    eventually(lambda: "queued (reason: PartitionDown)" in federation.at_hospital().why)
    eventually(lambda: IN_QUEUE in federation.why())


def withdraw(federation):
    federation.steward(HOSPITAL).decline(federation.at_hospital().id, STEWARD)


@pytest.mark.parametrize("is_confined", [True, False])
def test_a_script_of_two_processes_gives_the_same_model(federate, slurm, is_confined):
    spec = {"rounds": 2, "task": {"script": {"path": "train.py", "args": ["{data}"]}}}
    spec["task"]["script"]["processes"] = 2
    files = {"train.py": _TWO_PROCESSES}
    federation = federate(slurm, spec, files)
    federation.configure(sandbox={"enabled": is_confined}, idleSeconds=1)
    federation.begin()
    model = federation.finish()
    federation.await_no_allocation()
    assert not [*federation.shared.rglob("*.csv")]
    federation.close()
    assert model == run_without_slurm(federate, spec, files)


def test_a_preempted_training_is_saved_and_queued_and_repeats_no_step(held, slurm, federate):
    slurm.hold_queue()
    slurm.run("scancel", "--signal=TERM", "--state=RUNNING")
    eventually(lambda: "allocation_warned" in held.worker_log())
    held.hold.unlink()
    await_queue(held)
    slurm.hold_queue(is_held=False)
    model = held.finish()
    assert held.list_steps() == _ALL_STEPS
    assert (held.audit("failed"), len(held.audit("joined"))) == ([], 1)
    assert model == run_without_slurm(federate, _SPEC, {"train.py": _SCRIPT})


@pytest.mark.parametrize("slurm", ["linuxproc"], indirect=True)
def test_a_killed_srun_a_signaled_script_and_a_killed_agent_change_nothing(held, slurm, federate):
    def await_attempts(number):
        eventually(lambda: held.list_steps().count("1.5") == number)
        eventually(lambda: slurm.list_states() == ["RUNNING"])

    # With its helper, which would cancel the job.
    for process in reversed(held.list_srun()):
        process.kill()
    await_attempts(2)
    slurm.run("scancel", "--state=RUNNING")
    await_attempts(3)

    # The agent is killed while its worker runs, and again while that is queued.
    slurm.hold_queue()
    for _ in range(2):
        before = {job for (job,) in slurm.list_jobs(["%i"])}
        held.kill(HOSPITAL)
        held.start(HOSPITAL)
        await_queue(held)
        active = lambda: set(slurm.run("squeue", "--noheader", "--format=%i").split())  # noqa: E731
        eventually(lambda: len(active()) == 2 and not active() & before)  # noqa: B023
    held.hold.unlink()
    slurm.hold_queue(is_held=False)
    model = held.finish()
    held.await_no_allocation()
    assert not held.audit("failed")
    assert model == run_without_slurm(federate, _SPEC, {"train.py": _SCRIPT})


@pytest.mark.parametrize("state", ["RUNNING", "PENDING"])
def test_a_withdrawal_cancels_the_allocation_and_nothing_is_answered(held, slurm, state):
    if state == "PENDING":
        slurm.hold_queue()
        held.list_srun()[0].send_signal(signal.SIGKILL)
        await_queue(held)
    eventually(lambda: slurm.list_states() == [state])
    withdraw(held)
    held.await_no_allocation()
    eventually(lambda: not held.hold.exists(), "the withdrawal to delete the script's files")
    slurm.hold_queue(is_held=False)
    eventually(lambda: "the site has declined it" in held.why())
    assert [line["round"] for line in held.audit("answered")] == [0, 1]
    assert not slurm.list_states()


@pytest.mark.parametrize("after_crash", [False, True])
def test_a_withdrawal_leaves_no_row_on_the_shared_disk(federate, slurm, after_crash):
    federation = federate(slurm, *withdrawal.SCRIPT_JOB)
    withdrawal.hold_in_round_2(federation, HOSPITAL)
    assert any(federation.shared in path.parents for path in withdrawal.find_marked(federation))
    withdrawal.withdraw_and_check(federation, after_crash=after_crash)
    federation.await_no_allocation()

    federation.approve_again()
    withdrawal.wait_for_lost_state(federation)
    assert withdrawal.list_answered_rounds(federation) == [1]


def test_the_steward_is_asked_if_allocations_keep_ending_without_progress(held, slurm):
    for attempt in range(1, 4):
        eventually(lambda: held.list_steps().count("1.5") == attempt)  # noqa: B023
        held.list_srun()[0].kill()
    eventually(lambda: "approval" in held.at_hospital().needs)
    assert "longer time limit" in held.at_hospital().why
    eventually(lambda: "its steward has to act" in held.why())
    held.await_no_allocation()

    held.hold.unlink()
    held.approve_at([HOSPITAL], held.job)
    held.finish()


def test_a_trial_is_queued_too_and_canceled_by_a_withdrawal(federate, slurm):
    federation = federate(slurm, _SPEC, {"train.py": _SCRIPT})
    federation.configure()
    federation.start_all()
    eventually(lambda: "launcher_works" in (federation.folder / "hospital.log").read_text())
    slurm.hold_queue()
    federation.begin()
    await_queue(federation)
    withdraw(federation)
    federation.await_no_allocation()
    eventually(lambda: not [*federation.shared.rglob("*.csv")])


def test_wrong_settings_are_named_with_their_remedy_before_any_approval(federate, slurm):
    federation = federate(slurm, _SPEC, {"train.py": _SCRIPT})
    federation.start_all()
    eventually(federation.at_hospital)
    log = federation.folder / "hospital.log"
    for options, unshared, remedy in [
        (["--partition=absent"], [], "choose a partition that sinfo lists"),
        ([], [federation.shared], "set launcher.folder to a folder that the nodes share"),
        (["--partition=short", "--time=5"], [], "set --time to at most"),
        (["--gpus=9"], [], "no more than one node"),
        (["--job-name=mine"], [], "remove --job-name"),
        (["--ntasks=2"], [], "remove --ntasks"),
    ]:
        federation.configure(*options, unshared=unshared)
        eventually(lambda text=remedy: text in federation.at_hospital().why, remedy, log=log)
        eventually(lambda: "its administrator has to fix that" in federation.why())
    federation.configure("--label")
    federation.begin()
    federation.finish()


_LOOKS_AROUND = """
import json, os, sys, numpy as np, fedcore

view = {
    "gpus": [name for name in sys.argv[1:] if os.path.exists(name)],
    "variables": {name: os.environ[name] for name in os.environ if name[:4] in ("SLUR", "CUDA")},
}
print("view:" + json.dumps(view).encode().hex())
for epoch in fedcore.epochs(1, model := {"w": np.zeros(1)}, samples=120):
    model["w"] += 1
"""


def test_the_sandbox_has_only_the_allocated_gpu(federate, slurm):
    gpus = list(map(str, slurm.gpus))
    spec = {"task": {"script": {"path": "train.py", "args": gpus}}}
    federation = federate(slurm, spec, {"train.py": _LOOKS_AROUND})
    # Another user's job has the node's first GPU.
    slurm.run("sbatch", "--gpus=1", "--nodelist=node1", "--output=/dev/null", "--wrap=sleep 1000")
    eventually(lambda: slurm.list_states() == ["RUNNING"])
    federation.configure("--gpus=1", "--nodelist=node1", sandbox={"devices": gpus})
    federation.begin()
    federation.finish()
    slurm.run("scancel", "--state=RUNNING")
    text = federation.worker_log().partition("view:")[2].split()[0].rstrip('"')
    view = json.loads(bytes.fromhex(text))
    assert view == {"gpus": gpus[1:], "variables": {"CUDA_VISIBLE_DEVICES": "0"}}
