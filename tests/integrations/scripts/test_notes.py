"""What a script's worker notes for the final message of ``fedcore run``."""

from contextlib import nullcontext

import pytest

from fedcore._util.process.notes import NOTES_VARIABLE
from fedcore.integrations.scripts.worker_side.task import load_script
from fedcore.runs.worker_notes import NOTES_SUFFIX
from fedcore.tasks import Context, Work, WorkTerms
from fedcore.tasks.errors import TaskRefusedError
from tests.reference.scripts.threads import script_threads

pytestmark = pytest.mark.fresh_process

_SCRIPT = """
import torch, fedcore

model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for epoch in fedcore.epochs(2, model, optimizer, samples=1, share={share!r}):
    for batch in fedcore.batches([torch.ones(1, 1)] * 2):
        model(batch).sum().backward()
        optimizer.step()
"""


@pytest.fixture(autouse=True)
def _notes(tmp_path, monkeypatch):
    monkeypatch.setenv(NOTES_VARIABLE, str(tmp_path / f"worker-0{NOTES_SUFFIX}"))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("index", "share", "is_refused"), [(1, "0.*", True), (1, None, False), (0, "0.*", False)]
)
def test_an_evaluator_with_personal_layers_is_refused(tmp_path, index, share, is_refused):
    refusal = pytest.raises(TaskRefusedError, match="has personal layers")
    with (
        script_threads(_SCRIPT.format(share=share), tmp_path),
        refusal if is_refused else nullcontext(),
    ):
        load_script("train.py", tmp_path)(Context(index, 1, 0))


@pytest.mark.integration
@pytest.mark.parametrize("edited", ["train.py", "config.yaml"])
def test_a_script_is_not_started_again_after_an_edit(tmp_path, edited):
    (tmp_path / "config.yaml").write_text("rate: 1")
    text = "open('config.yaml').close()" + _SCRIPT.format(share=None)
    with script_threads(text, tmp_path):
        task = load_script("train.py", tmp_path)(
            Context(0, 1, 0, terms=WorkTerms(planned_epochs=4, local_steps=1))
        )
        task.train(task.initial_weights(0), Work(1, 0, 1, steps=1))
        with (tmp_path / edited).open("a") as file:
            file.write("# edited")
        with pytest.raises(TaskRefusedError, match="edited during the run"):
            task.fedcore_reload(1)
