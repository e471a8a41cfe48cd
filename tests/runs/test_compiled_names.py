"""A published model has plain names, unless its run has begun before there were any."""

import numpy as np
import pytest
from safetensors.numpy import load_file, save

from fedcore._util.files.checksums import checksum_file, dump_checked
from fedcore.reporting.write_report import read_summary
from fedcore.runs.model_files import (
    check_published,
    publish_best_version,
    publish_newest_version,
    read_checkpoint_state,
)
from tests.stored.scenarios import unpack

COMPILED = save({"body._orig_mod.weight": np.ones(2, np.float32)})


def compiled_run(run_format, folder):
    """Return a stored run of this format, as if its model had a compiled part."""
    run_dir = unpack(run_format, "task-finished", folder) / "run"
    for checkpoint in (run_dir / "versions").rglob("*.safetensors"):
        checkpoint.unlink()
        checkpoint.write_bytes(COMPILED)
        if checkpoint.with_suffix(".json").exists():
            state = read_checkpoint_state(checkpoint) | {"base": checksum_file(checkpoint)}
            checkpoint.with_suffix(".json").write_bytes(dump_checked(state))
    publish_newest_version(run_dir)
    publish_best_version(run_dir, read_summary(run_dir))
    return run_dir


@pytest.mark.parametrize("name", ["model.safetensors", "best.safetensors"])
def test_only_a_new_run_publishes_plain_names(name, tmp_path):
    old = compiled_run(3, tmp_path / "old")
    new = compiled_run(4, tmp_path / "new")
    assert (old / name).read_bytes() == COMPILED
    assert list(load_file(new / name)) == ["body.weight"]
    for run_dir in old, new:
        check_published(run_dir / name, read_summary(run_dir))

    # An earlier FedCore has published plain names for such runs too.
    (new / name).replace(old / name)
    check_published(old / name, read_summary(old))
