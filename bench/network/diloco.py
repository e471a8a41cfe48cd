"""Compare the template ``diloco`` with plain loops: ``python -m bench diloco``.

Each of them takes as many steps as a worker of the job. Data-parallel training sees the same
batches as the four workers together, and one worker sees a quarter as many.
"""

from __future__ import annotations

import csv
import shutil
from typing import Any

import torch
import yaml
from safetensors.torch import load_file

from bench.harness.job import ROOT, run_job, temporary_folder
from tests.support.diloco import SCRIPT, SITES, create_model, train_diloco, train_together

_TEMPLATE = ROOT / "fedcore/cli/templates/diloco"


def measure_diloco(rounds: int | None) -> dict[str, Any]:
    """Return validation losses, the bytes that a worker sends, and the distance to a plain loop."""
    torch.set_num_threads(1)
    spec = yaml.safe_load((_TEMPLATE / "job.yaml").read_text("utf-8"))["spec"]
    rounds = rounds or spec["rounds"]
    round_steps = spec["workload"]["steps"]
    with temporary_folder() as folder:
        project = shutil.copytree(_TEMPLATE, folder / "project")
        run_job(folder, project / "job.yaml", f"--set=spec.rounds={rounds}")
        federated = create_model()
        federated.load_state_dict(load_file(folder / "run/model.safetensors"))
        with (folder / "run/updates.csv").open(encoding="utf-8") as file:
            sent_bytes = sum(int(row["bytes"]) for row in csv.DictReader(file))

    steps = rounds * round_steps
    by_hand = train_diloco(rounds, round_steps)
    pairs = zip(federated.parameters(), by_hand.parameters(), strict=True)
    gradient_bytes = sum(parameter.nbytes for parameter in federated.parameters())
    return {
        "steps": steps,
        "loss": _validate(federated),
        "plain_loop_loss": _validate(by_hand),
        "largest_difference": max((own - other).abs().max().item() for own, other in pairs),
        "one_worker_loss": _validate(train_together(1, steps)),
        "data_parallel_loss": _validate(train_together(SITES, steps)),
        "sent_mb": round(sent_bytes / SITES / 1e6, 1),
        "data_parallel_sent_mb": round(steps * gradient_bytes / 1e6, 1),
    }


def _validate(model: Any) -> float:
    """Return the loss on the validation batches of all sites, in nats for each byte."""
    batches = [SCRIPT.load_text(site, SITES)[1] for site in range(SITES)]
    with torch.no_grad():
        return round(float(model(torch.cat(batches))), 4)
