"""The reference for a script, and its comparison with a job.

The reference keeps each copy of the script in memory from its first epoch to its last. It saves and
restores nothing, and takes from the job only what the coordinator has recorded: which updates
counted, and for how many epochs.
"""

import io
import math
import sys
import tempfile
import warnings
from contextlib import redirect_stderr
from pathlib import Path
from statistics import fmean
from unittest.mock import patch

import numpy as np
import torch

from fedcore.integrations.scripts.script_side.sync import EpochsAlone
from tests.reference.scripts.idioms import draw
from tests.reference.scripts.threads import get_generators, run_script, set_generators

TOLERANCE = 1e-6


class ScriptCopy:
    """One worker's script, which trains an epoch at a time."""

    def __init__(self, script, index, epochs):
        self._script, self._epoch = script, compile(script.epoch, "epoch", "exec")
        self._variables = {"INDEX": index, "EPOCHS": epochs, "epoch": 0}
        exec(script.setup + script.schedule, self._variables)
        self._generators = get_generators()
        self.optimizer = self._variables["optimizer"]
        self.model, self.samples = self._variables["model"], len(self._variables["rows"])

    def train(self, weights, epochs):
        """Train from these weights, and return the mean loss."""
        self.model.load_state_dict(weights)
        set_generators(self._generators)
        losses = []
        for _ in range(epochs):
            exec(self._epoch, self._variables)
            exec(self._script.rest, self._variables)
            self._variables["epoch"] += 1
            losses.append(self._variables["mean_loss"])
        self._generators = get_generators()
        return fmean(losses)

    def skip_ahead(self, epochs, full_epochs):
        """Move on as if all epochs had been trained."""
        variables = self._variables
        variables["epoch"] += full_epochs - epochs
        if self._script.idioms["scheduler"] in {"none", "by hand", "plateau"}:
            return
        with warnings.catch_warnings(action="ignore"):  # about the order of the steps
            for _ in range((full_epochs - epochs) * variables["PER_EPOCH"]):
                variables["schedulers"][0].step()

    def lengthen(self, epochs):
        """Go on with the rates that the script would have had from here on, if it had been started
        with this many epochs.
        """
        variables = self._variables
        old_rate = variables["rate"]()
        variables["EPOCHS"] = epochs
        rate = variables["rate"]()
        group = variables["optimizer"].param_groups[0]
        if self._script.idioms["scheduler"] in {"none", "by hand", "plateau"}:
            group["lr"] *= rate / old_rate
            return
        group.update(lr=rate, initial_lr=rate)
        with warnings.catch_warnings(action="ignore"):  # about the order of the steps
            exec(self._script.schedule, variables)
            for _ in range(variables["epoch"] * variables["PER_EPOCH"]):
                variables["schedulers"][0].step()


def alone(script, epochs):
    """Return the weights with which ``python train.py`` ends."""
    variables = {}
    arguments = ["train.py", "0", str(epochs)]
    with patch.object(sys, "argv", arguments), patch.object(EpochsAlone, "done", -1):
        exec(script.text(), variables)
    return variables["model"].state_dict()


def fedavg(script, scenario, updates):
    """Return the final weights, and the samples and loss of each update.

    ``updates`` has the epochs by round and worker.
    """
    spec, first_rounds = scenario.spec, scenario.faults.first_rounds
    planned = (first_rounds or spec["rounds"]) * spec["workload.epochs"]
    copies = [ScriptCopy(script, index, planned) for index in range(spec["workers.replicas"])]
    weights, reports = (
        {name: tensor.clone() for name, tensor in copies[0].model.state_dict().items()},
        {},
    )
    for number in range(1, spec["rounds"] + 1):
        counted = {index: epochs for (at, index), epochs in updates.items() if at == number}
        states = []
        for index, epochs in counted.items():
            loss = copies[index].train(weights, epochs)
            reports[number, index] = copies[index].samples, loss
            if epochs < spec["workload.epochs"]:
                copies[index].skip_ahead(epochs, spec["workload.epochs"])
            share = round(copies[index].samples / math.sqrt(epochs / spec["workload.epochs"]))
            states.append((share, copies[index].model.state_dict()))
        total = sum(share for share, _ in states)
        for name, tensor in weights.items():
            mean = sum(share * state[name].double() for share, state in states) / total
            tensor.copy_(mean if torch.is_floating_point(tensor) else mean.round())
        if number == first_rounds:
            for one in copies:
                one.lengthen(spec["rounds"] * spec["workload.epochs"])
    return weights, reports


def counted_updates(events):
    """Return the events of the updates that counted, by round and worker.

    An update is lost with the coordinator until its round closes.
    """
    closed = {
        event["round"]: event["resume"] for event in events if event["event"] == "round_closed"
    }
    return {
        (event["round"], int(event["worker"].removeprefix("worker-"))): event
        for event in events
        if event["event"] == "update"
        and event["result"] == "accepted"
        and event["resume"] == closed.get(event["round"])
    }


def check(script, scenario):
    """Raise `AssertionError` if the job differs from the reference.

    Otherwise return the epochs of its updates, by round and worker.
    """
    with tempfile.TemporaryDirectory() as folder:
        outcome = run_script(script.text(), scenario, Path(folder))
    spec, record = scenario.spec, outcome.record
    succeeded = record.summary is not None and (
        record.summary["phase"],
        record.summary["rounds_completed"],
    ) == (
        "Succeeded",
        spec["rounds"],
    )
    if script.idioms["scheduler"] == "two" and scenario.faults.first_rounds:
        assert any("cannot be continued" in message for message in outcome.refusals), (
            "two schedulers were continued"
        )
        assert not succeeded
        return {}
    # Only a script that takes its rate from a generator cannot be put back.
    has_stopped = "in its variable ticks cannot be put back" in str(record.events)
    assert script.idioms["counter"] == "generator" or not has_stopped
    if has_stopped and not succeeded:
        return {}
    assert not outcome.refusals, f"refused: {outcome.refusals[0]}"
    assert succeeded, f"the job has not succeeded: {record.summary and record.summary['message']}"
    events = counted_updates(record.events)
    allowed = range(1, spec["workload.epochs"] + 1)
    assert not (
        odd := [event["epochs"] for event in events.values() if event["epochs"] not in allowed]
    ), f"updates of {odd} epochs"
    updates = {key: int(event["epochs"]) for key, event in events.items()}
    faults = scenario.faults
    is_disturbed = faults.worker_crashes or faults.coordinator_crashes or faults.first_rounds
    checkpoints = [
        variables["checkpoint"]
        for variables in outcome.finished.values()
        if "checkpoint" in variables
    ]
    if script.idioms["sync inside"] and not (is_disturbed or has_stopped):
        assert len(checkpoints) == spec["workers.replicas"], "a loop has not seen the final model"
    expected, reports = fedavg(script, scenario, updates)
    if spec["workers.replicas"] == 1 and not faults.first_rounds:
        expected = alone(script, spec["rounds"] * spec["workload.epochs"])
    for key, (samples, loss) in reports.items():
        assert events[key]["samples"] == samples, (
            f"{events[key]['samples']} samples instead of {samples} in (round, worker) {key}"
        )
        np.testing.assert_allclose(
            events[key]["train_loss"],
            loss,
            rtol=TOLERANCE,
            err_msg=f"loss of (round, worker) {key}",
        )
    assert outcome.finished, "no script has run to its end"
    for found in (
        record.model,
        *checkpoints,
        *(variables["model"].state_dict() for variables in outcome.finished.values()),
    ):
        assert found.keys() == expected.keys()
        for name, tensor in expected.items():
            np.testing.assert_allclose(
                torch.as_tensor(found[name]).cpu().numpy(),
                tensor.cpu().numpy(),
                rtol=0,
                atol=TOLERANCE,
                equal_nan=False,
                err_msg=name,
            )
    return updates


def check_seed(seed):
    """Check the script and job of a seed. An error has both, and the log, as a note."""
    (script, scenario), log = draw(seed), io.StringIO()
    try:
        with redirect_stderr(log):
            return check(script, scenario)
    except Exception as error:
        error.add_note(
            f"\n{log.getvalue()}\n{script.text()}\n{scenario}\n"
            f"replay: python -m tests.reference.scripts {seed}"
        )
        raise
