"""Random jobs with the three trainers equal the plain loop of tests/reference/local_round."""

import pytest

from tests.reference.local_round.ways import Recipe, draw, draw_late

pytestmark = [pytest.mark.examples, pytest.mark.fresh_process, pytest.mark.filterwarnings("ignore")]


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_a_job_equals_the_plain_loop_or_is_refused(tmp_path, monkeypatch, way, seed):
    from tests.reference.local_round.compare import check

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    check(*draw(way, seed), tmp_path)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_a_site_that_loads_slowly_returns_after_a_late_round(tmp_path, monkeypatch, way, seed):
    from tests.reference.local_round.compare import check

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    check(*draw_late(way, seed), tmp_path)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_interruptions_within_a_round_leave_the_bytes_alone(tmp_path, monkeypatch, way, seed):
    from tests.reference.local_round.interrupted import assert_same_bytes, draw_job

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    text, spec, fraction = draw_job(way, seed)
    assert_same_bytes(tmp_path, text, spec, seed, fraction)


@pytest.mark.parametrize("decays", [False, True])
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_an_edited_rate_applies_after_a_restart(tmp_path, monkeypatch, way, decays):
    from tests.reference.local_round.interrupted import assert_edited_rate_applies

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    assert_edited_rate_applies(tmp_path, way, decays=decays)


@pytest.mark.parametrize("unit", ["epochs", "steps"])
@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_a_trainer_without_moments_loses_nothing_with_its_disk(tmp_path, monkeypatch, way, unit):
    from tests.integrations.scripts.test_rejoining import run

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    text = Recipe(way, decays=True).text()
    options = {"task.script.args": ["0", f"{{{unit}}}", unit]}
    options |= {"workload.steps": 3} if unit == "steps" else {}
    whole = run(tmp_path / "whole", text, options, loses_disk=False)
    rejoined = run(tmp_path / "rejoined", text, options, loses_disk=True)
    assert [caveat["kind"] for caveat in rejoined.summary["caveats"]] == ["state_lost"]
    for name, array in whole.model.items():
        assert rejoined.model[name].tolist() == array.tolist()


_ELSEWHERE = "import numpy as np\nelsewhere = map(np.random.default_rng, range(999))\n"
_OWN_ORDER = """
class Unseen(OwnSampler):
    def __iter__(self):
        return iter(next(elsewhere).permutation(len(self)).tolist())

sampler = Unseen(len(x))
"""
_OWN_BATCHES = """
class Unseen(keras.utils.PyDataset):
    order = np.arange(len(x))

    def __len__(self):
        return 6

    def __getitem__(self, number):
        chosen = self.order[number * BATCH_SIZE :][:BATCH_SIZE]
        return x[chosen], y[chosen]

    def on_epoch_end(self):
        self.order = next(elsewhere).permutation(len(x))

model.fit(Unseen(), epochs=length, shuffle=False, verbose=0)
"""


@pytest.mark.parametrize("way", ["transformers", "lightning", "keras"])
def test_an_order_that_a_restart_changes_is_refused(tmp_path, monkeypatch, way):
    from tests.reference.local_round.interrupted import refusal_after_restart

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    text = _ELSEWHERE + Recipe(way, has_own_sampler=True).text()
    if way == "keras":
        text = text[: text.index("if IS_STREAM:")] + _OWN_BATCHES
    else:
        text = text.replace("\ntorch.manual_seed", f"{_OWN_ORDER}torch.manual_seed")
    assert "another order" in refusal_after_restart(tmp_path / "job", way, text)


_LOGS_BY_EPOCH = """\
        self.log("mean", compute_loss(batch), on_step=False, on_epoch=True, batch_size=1)
        self.log("latest", compute_loss(batch))
        return compute_loss(batch)
"""


@pytest.mark.parametrize("monitor", ["mean", "latest"])
def test_a_plateau_that_watches_a_partial_mean_is_refused(tmp_path, monitor):
    from tests.reference.local_round.interrupted import refusal_after_restart

    plateau = f'torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer), "monitor": "{monitor}"'
    text = Recipe("lightning").text().replace('make_scheduler(), "interval": "step"', plateau)
    text = text.replace("        return compute_loss(batch)\n", _LOGS_BY_EPOCH)
    refusal = refusal_after_restart(tmp_path / "job", "lightning", text)
    assert "monitors a mean" in refusal if monitor == "mean" else not refusal


def test_a_restart_changes_no_metric_of_keras(tmp_path, monkeypatch):
    from tests.reference.local_round.interrupted import assert_same_bytes, draw_job

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    text, spec, fraction = draw_job("keras", 0)
    assert_same_bytes(tmp_path, text.replace('"mse"', '"mse", metrics=["mae"]'), spec, 0, fraction)
