"""Data with a position gives a job the rows that it gives the script alone."""

import pytest

from fedcore.protocol.caveats import CaveatKind
from support.caveats import workers_by_kind
from tests.integrations.scripts.test_observations import run, run_text

pytestmark = [pytest.mark.integration, pytest.mark.fresh_process]

SCRIPT = """
import itertools, torch, fedcore
from torch.utils.data import DataLoader

class Resuming:
    "Each pass starts at the first row, unless a position has just been loaded."
    start = position = 0

    def __iter__(self):
        self.position, self.start = self.start, 0
        while self.position < 8:
            self.position += 1
            yield self.position

    def state_dict(self):
        return dict(position=torch.tensor(self.position))

    def load_state_dict(self, state):
        self.start = int(state["position"])

class Cursor(Resuming):
    "Each pass goes on where the last one has stopped."
    def __iter__(self):
        for _ in range(3):
            self.start = self.position = self.start + 1
            yield self.position

def stream():
    import datasets
    return datasets.Dataset.from_dict(dict(y=range(8))).to_iterable_dataset(2)

def cycle(data):
    while True:
        yield from data

class Rows:
    seen = ()

    def state_dict(self):
        return self.seen

    def load_state_dict(self, state):
        self.seen = state

model, rows = torch.nn.Linear(1, 1), Rows()
data = {data}
endless = cycle(data)
for epoch in fedcore.epochs(4, model, data, rows, samples=8):
    rows.seen += (str(list({epoch})),)
    model.bias.data += 1
"""
FIRST_ROWS = "itertools.islice(data, 3)"
NEXT_ROWS = "itertools.islice(endless, 5)"
RESTART = {"crashes_after_training": {(0, 3)}}


def assert_rows_as_alone(folder, data, epoch, faults):
    text = SCRIPT.format(data=data, epoch=epoch)
    alone = {}
    exec(text, alone)
    outcome = run_text(folder, text, replicas=1, rounds=4, **faults)
    assert outcome.finished[0]["rows"].seen == alone["rows"].seen
    assert "caveats" not in outcome.record.summary


@pytest.mark.parametrize(
    ("data", "epoch", "faults"),
    [
        ("Resuming()", "data", RESTART),
        ("Resuming()", FIRST_ROWS, {}),
        ("Resuming()", NEXT_ROWS, RESTART),
        ("DataLoader(range(9), sampler=Resuming())", "data", RESTART),
        ("Cursor()", "data", RESTART),
    ],
)
def test_an_object_with_a_position_gives_the_same_rows(tmp_path, data, epoch, faults):
    assert_rows_as_alone(tmp_path, data, epoch, faults)


@pytest.mark.examples
@pytest.mark.parametrize("faults", [{}, RESTART], ids=["undisturbed", "restarted"])
@pytest.mark.parametrize(
    ("data", "epoch"),
    [
        ("stream()", "DataLoader(data, batch_size=3)"),
        ("stream()", FIRST_ROWS),
        ("stream()", NEXT_ROWS),
        ("stream()", "itertools.islice(endless, 9)"),
        ("stream()", "itertools.islice(unfinished := iter(data), 8)"),
        ("stream().shuffle(0, buffer_size=3)", "data"),
        ("stream().shuffle(0, buffer_size=3)", "[*data, data.set_epoch(epoch + 1)]"),
    ],
)
def test_a_hugging_face_stream_gives_the_same_rows(tmp_path, data, epoch, faults):
    assert_rows_as_alone(tmp_path, data, epoch, faults)


def test_a_round_without_a_step_is_reported_even_after_a_restart(tmp_path):
    outcome = run(tmp_path, start="steps = 0 if (site, epoch) == (0, 1) else 3", **RESTART)
    assert workers_by_kind(outcome.record.summary) == {CaveatKind.IDLE_ROUND: ["worker-0"]}


def test_a_job_in_which_no_round_has_a_step_fails(tmp_path):
    summary = run(tmp_path, start="steps = 0").record.summary
    assert summary["reason"] == "TaskFailed"
    assert summary["message"].startswith("no round has changed the model")


def test_steps_at_a_rate_of_zero_are_not_reported(tmp_path):
    outcome = run(tmp_path, start="optimizer.param_groups[0]['lr'] = epoch / 10")
    assert outcome.record.summary["phase"] == "Succeeded"
    assert "caveats" not in outcome.record.summary
