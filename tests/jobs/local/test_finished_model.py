"""The model that ``evaluate``, ``export`` and ``predict`` take from a run is that run's."""

import shutil

import pytest

from fedcore.jobs.local.runs import find_model


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [[], ["--set=spec.strategy.entrypoint=fedcore.strategy:FedAvg"]],
    ids=["", "strategy"],
)
def test_a_model_that_is_not_that_of_its_checkpoint_is_refused(runs, options):
    assert runs.run("--rounds=2", *options).exit_code == 0
    earlier = (runs.run_dir / "versions/000001.safetensors").read_bytes()
    for best in False, True:
        model = find_model(runs.run_dir, best=best)
        original = model.read_bytes()
        flipped = original[:-1] + bytes([original[-1] ^ 1])
        for damaged in flipped, original[:-4], earlier:
            model.write_bytes(damaged)
            with pytest.raises(ValueError, match=f"{model.name} is damaged, edited or from"):
                find_model(runs.run_dir, best=best)
        model.write_bytes(original)

    # A copy from a cluster has no checkpoints to compare with.
    shutil.rmtree(runs.run_dir / "versions")
    assert find_model(runs.run_dir, best=False).exists()
