"""A script with ``workload.proximalMu`` equals the same script with the term in its loss."""

import numpy as np
import pytest

from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.tasks import Context, Work, WorkTerms
from fedcore.tasks.errors import TaskRefusedError
from tests.reference.scripts.threads import script_threads

pytestmark = [pytest.mark.fresh_process, pytest.mark.integration]

SCRIPT = """
import torch, fedcore
from torch.optim import LBFGS, SGD, Adam

class Extended(SGD):
    def step(self, closure=None):
        return super().step(closure)

torch.manual_seed(0)
model, inputs = torch.nn.Linear(3, 1), torch.randn(8, 3)
SGD([torch.zeros(1)])  # from now on, the base class calls hooks too
optimizer = {optimizer}
scaler = torch.amp.GradScaler("cpu", 128.0, enabled={scales})

def backward():
    optimizer.zero_grad(set_to_none=False)
    distance = torch.nn.utils.parameters_to_vector(model.parameters()) - anchor
    loss = (model(inputs) - 5).square().mean() + {own_mu} / 2 * distance.square().sum()
    scaler.scale(loss).backward()
    return loss

for _ in fedcore.epochs(2, model, optimizer, samples=8):
    anchor = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    for _ in range(4):
        {step}
"""
PLAIN = "SGD(model.parameters(), lr=0.1, momentum=0.5)"
STEP = "backward(); optimizer.step()"
SCALED = "backward(); scaler.step(optimizer); scaler.update()"


def train(folder, script, mu):
    folder.mkdir()
    with script_threads(script, folder):
        task = load_script("train.py", folder)(Context(0, 1, 0, terms=WorkTerms(proximal_mu=mu)))
        weights = task.initial_weights(0)
        for number in (1, 2):
            trained = task.train(weights, Work(1, 0, number)).weights
            weights = {name: array / 2 for name, array in trained.items()}
        task.finish(weights)
    return np.concatenate([array.ravel() for array in weights.values()])


@pytest.mark.parametrize(
    ("optimizer", "step"),
    [
        (PLAIN, STEP),
        (PLAIN, "optimizer.step(closure=backward)"),
        (PLAIN, SCALED),
        ("Adam(model.parameters(), lr=0.3, fused=True)", SCALED),
        ("Extended(model.parameters(), lr=0.1)", STEP),
        ("Extended(model.parameters(), lr=0.1)", "optimizer.step(backward)"),
        ("LBFGS(model.parameters(), line_search_fn='strong_wolfe')", "optimizer.step(backward)"),
    ],
)
def test_the_hook_equals_the_term_in_the_loss(tmp_path, optimizer, step):
    def trained(mu, own_mu):
        script = SCRIPT.format(optimizer=optimizer, step=step, scales=step == SCALED, own_mu=own_mu)
        return train(tmp_path / f"{mu}-{own_mu}", script, mu)

    found = trained(3, 0)
    np.testing.assert_allclose(found, trained(0, 3), atol=1e-3 if "LBFGS" in optimizer else 1e-6)
    assert np.abs(found - trained(0, 0)).max() > 0.01


@pytest.mark.parametrize(
    ("model", "change", "reason"),
    [
        ("torch.nn.Linear(1, 1)", "model.bias.data += 1", "needs an optimizer of torch.optim"),
        ("{'w': numpy.zeros(1)}", "model['w'] += 1", "needs a PyTorch module"),
    ],
)
def test_a_script_that_would_ignore_the_term_is_refused(tmp_path, model, change, reason):
    loop = f"for _ in fedcore.epochs(2, model, samples=1): {change}"
    with pytest.raises(TaskRefusedError, match=reason):
        train(tmp_path / "project", f"import fedcore, numpy, torch\nmodel = {model}\n{loop}", 1)
