"""How a script's processes are started. No test uses a GPU: they check only what CUDA is told."""

import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedcore.integrations.scripts.messages import ScriptJob
from fedcore.integrations.scripts.torchrun import launcher_variables, requested_processes
from fedcore.tasks import Work, WorkTerms
from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError
from support import warm
from support.main_guard import with_main_guard
from tests.integrations.scripts.test_scripts import start

JOB = """
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: override}
spec:
  rounds: 2
  task: {script: {path: train.py, processes: 2}}
  quorum: {percent: 100}
  workers: {replicas: 2}
"""
# Only torchrun sets WORLD_SIZE.
ADDS_PROCESSES_AND_GPU = """
import os, numpy as np, fedcore

model = {"w": np.zeros(2)}
for epoch in fedcore.epochs(2, model, samples=10):
    model["w"] += [int(os.environ["WORLD_SIZE"]), int(os.environ["CUDA_VISIBLE_DEVICES"])]
"""
TRAINS_IN_CHILD = """
import multiprocessing, pathlib, sys, numpy as np, fedcore

def train():
    for epoch in fedcore.epochs(2, {"w": np.zeros(1)}, samples=10):
        pathlib.Path("trained").touch()

if __name__ == "__main__":
    child = multiprocessing.get_context(sys.argv[1]).Process(target=train)
    child.start()
    child.join()
"""
# The fork server is the default since Python 3.14.
LOADS_IN_PROCESSES = """
import numpy as np, fedcore
from torch.utils.data import DataLoader, Dataset

class Rows(Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, row):
        return row

def main():
    model = {"w": np.zeros(1)}
    loader = DataLoader(Rows(), num_workers=1, multiprocessing_context="forkserver")
    for epoch in fedcore.epochs(2, model, samples=4):
        model["w"] += sum(batch.item() for batch in loader)

"""


@pytest.mark.parametrize(
    ("parameters", "variable", "expected"),
    [
        ({}, "", None),
        ({"processes": "1"}, "", 1),
        ({"processes": "4"}, "1", 1),
        ({}, "2", 2),
    ],
)
def test_a_worker_can_override_the_number_of_processes(monkeypatch, parameters, variable, expected):
    monkeypatch.setenv("FEDCORE_SCRIPT_PROCESSES", variable)
    assert requested_processes(parameters) == expected


@pytest.mark.parametrize("variable", ["0", "65", "all"])
def test_an_invalid_number_of_processes_is_refused(monkeypatch, variable):
    monkeypatch.setenv("FEDCORE_SCRIPT_PROCESSES", variable)
    with pytest.raises(InvalidParameterError, match="FEDCORE_SCRIPT_PROCESSES"):
        requested_processes({})


def assigned_gpus(folder, workers, processes):
    assigned = []
    for index in range(workers):
        job = ScriptJob(
            socket="",
            argv=[],
            seed=0,
            index=index,
            replicas=workers,
            processes=processes or 1,
            terms=WorkTerms(),
            files=str(folder),
            uses_torchrun=processes is not None,
        )
        assigned.append(launcher_variables(job).get("CUDA_VISIBLE_DEVICES"))
    return assigned


@pytest.mark.parametrize(
    ("visible", "processes", "expected"),
    [
        ("0,1,2,3", None, ["0,1,2,3"]),
        ("0,1,2,3", None, ["0,1", "2,3"]),
        ("0,1,2,3", 1, ["0", "1"]),
        ("4, 7", None, ["4", "7", "4"]),
        ("GPU-a,GPU-b,GPU-c", 2, ["GPU-a,GPU-b", "GPU-c,GPU-a"]),
        ("0", 2, ["0", "0"]),
        ("", None, [None, None]),
    ],
)
def test_local_workers_get_different_gpus(tmp_path, monkeypatch, visible, processes, expected):
    monkeypatch.setenv("FEDCORE_LOCAL_WORKER", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert assigned_gpus(tmp_path, len(expected), processes) == expected


def test_a_worker_with_its_own_machine_keeps_all_gpus(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1")
    assert assigned_gpus(tmp_path, 2, None) == [None, None]


@pytest.mark.long
def test_local_workers_run_one_process_under_torchrun_on_their_own_gpus(tmp_path, monkeypatch):
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "train.py").write_text(ADDS_PROCESSES_AND_GPU)
    monkeypatch.setenv("FEDCORE_SCRIPT_PROCESSES", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    command = [sys.executable, "-m", "fedcore.cli.main", "run", "--run-dir=run", "--no-report"]
    done = warm.run([*command, "job.yaml"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    # Each round adds the number of processes, and the mean of the workers' GPUs.
    np.testing.assert_array_equal(load_file(tmp_path / "run/model.safetensors")["w"], [2, 7])


@pytest.mark.long
@pytest.mark.parametrize("method", ["spawn", "fork", "forkserver"])
def test_a_loop_in_a_child_process_is_refused_before_it_trains(tmp_path, method):
    with pytest.raises(TaskRefusedError, match=r"cannot reach the job.*task\.script\.processes"):
        start(tmp_path, TRAINS_IN_CHILD, {"args": method})
    assert not (tmp_path / "trained").exists()


@pytest.mark.long
def test_a_script_that_its_loader_processes_run_again_is_told_of_the_guard(tmp_path):
    task, _ = start(tmp_path, LOADS_IN_PROCESSES + "main()")
    with pytest.raises(TaskRefusedError, match='under `if __name__ == "__main__":`'):
        task.train(task.initial_weights(0), Work(1, 0, 1))


@pytest.mark.long
def test_loader_processes_find_the_classes_of_a_guarded_script(tmp_path):
    task, _ = start(tmp_path, LOADS_IN_PROCESSES + with_main_guard("main()"))
    trained = task.train(task.initial_weights(0), Work(1, 0, 1))
    assert trained.weights["w"].tolist() == [0 + 1 + 2 + 3]
