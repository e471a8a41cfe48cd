"""Trainers and Accelerate with unshuffled data and a straggler: a job equals FedAvg over copies of
the script.

The scripts of the job are processes, and its clock is virtual. For the reference, each script runs
alone, and a callback of its framework gives it the global model whenever one of its rounds begins.
The mean of the results must be the next global model.
"""

import itertools
import sys
from unittest.mock import patch

import numpy as np
import pytest

import fedcore
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

ROUNDS = 4
DATA = """
import sys
import numpy as np
import fedcore

index, epochs = map(int, sys.argv[1:])
x = np.linspace(-1, 2 + index, 3 * (14 + 2 * index), dtype="float32").reshape(-1, 3)
y = np.sin(3 * x)
"""
TORCH = """
import torch
from torch import nn
from torch.utils.data import DataLoader

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Dropout(0.2), nn.Linear(4, 3))
data = [{"inputs": inputs, "labels": labels} for inputs, labels in zip(torch.tensor(x), torch.tensor(y))]
"""  # noqa: E501
SCRIPTS = {
    "transformers": TORCH
    + """
from transformers import Trainer, TrainingArguments

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net

    def forward(self, inputs, labels):
        return {"loss": (self.net(inputs) - labels).square().mean()}

arguments = TrainingArguments(
    "output", num_train_epochs=epochs, learning_rate=0.03, per_device_train_batch_size=2, gradient_accumulation_steps=2,
    train_sampling_strategy="sequential", save_strategy="no",
)
fedcore.federate(Trainer(Model(), arguments, train_dataset=data)).train()
""",  # noqa: E501
    "lightning": TORCH
    + """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net

    def training_step(self, batch, _index):
        return (self.net(batch["inputs"]) - batch["labels"]).square().mean()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.03)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs)]

trainer = lightning.Trainer(max_epochs=epochs, accumulate_grad_batches=3, logger=False, enable_checkpointing=False)
fedcore.federate(trainer).fit(Model(), DataLoader(data, 2))
""",  # noqa: E501
    "keras": """
import keras
from keras.layers import Dense, Dropout

keras.utils.set_random_seed(0)
model = keras.Sequential([keras.Input((3,)), Dense(4, "tanh", name="hidden"), Dropout(0.2), Dense(3, name="output")], name="net")
model.compile(keras.optimizers.Adam(keras.optimizers.schedules.CosineDecay(0.03, 4 * epochs)), "mse")
fedcore.federate(model).fit(x, y, batch_size=4, epochs=epochs, shuffle=False, verbose=0)
""",  # noqa: E501
    "accelerate": TORCH
    + """
from accelerate import Accelerator

accelerator, optimizer = Accelerator(cpu=True, gradient_accumulation_steps=3), torch.optim.AdamW(net.parameters(), 0.03)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 3 * epochs)
net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, DataLoader(data, 2), scheduler)
for epoch in fedcore.epochs(epochs, net, optimizer, loader, scheduler):
    for batch in loader:
        with accelerator.accumulate(net):
            accelerator.backward((net(batch["inputs"]) - batch["labels"]).square().mean())
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
""",  # noqa: E501
}


class Exchange:
    """Stands in for `fedcore` in a script that runs alone.

    ``rounds`` has the epochs and the global model of each update that counted.
    """

    def __init__(self, name, rounds):
        self._name, self.results = name, []
        self._ends = list(itertools.accumulate(epochs for epochs, _ in rounds))
        self._bases = {
            start: base for start, (_, base) in zip([0, *self._ends], rounds, strict=False)
        }

    def _at(self, epochs, get, load):
        if epochs in self._ends:
            self.results.append(get())
        if epochs in self._bases:
            load(self._bases[epochs])

    def _at_module(self, epochs, module):
        self._at(
            epochs,
            lambda: {name: tensor.numpy().copy() for name, tensor in module.state_dict().items()},
            lambda weights: module.load_state_dict(
                {name: sys.modules["torch"].tensor(array) for name, array in weights.items()}
            ),
        )

    def epochs(self, count, model, *_objects):
        self._at_module(0, model)
        for epoch in range(count):
            yield epoch
            self._at_module(epoch + 1, model)

    def federate(self, trainer):
        getattr(self, f"_watch_{self._name}")(trainer)
        return trainer

    def _watch_transformers(self, trainer):
        callback = sys.modules["transformers"].TrainerCallback()
        callback.on_train_begin = callback.on_step_end = lambda _args, state, *_, **__: (
            self._at_module(state.global_step / 4, trainer.model)
        )
        trainer.add_callback(callback)

    def _watch_lightning(self, trainer):
        callback = sys.modules["lightning"].pytorch.callbacks.LambdaCallback(
            on_train_start=lambda _trainer, module: self._at_module(0, module),
            on_train_epoch_end=lambda _trainer, module: self._at_module(
                trainer.current_epoch + 1, module
            ),
        )
        trainer.callbacks.append(callback)

    def _watch_keras(self, model):
        def at(epochs):
            self._at(
                epochs,
                lambda: {variable.path: np.array(variable) for variable in model.weights},
                lambda weights: model.set_weights(
                    [weights[variable.path] for variable in model.weights]
                ),
            )

        callback = sys.modules["keras"].callbacks.LambdaCallback(
            on_train_begin=lambda _: at(0), on_epoch_end=lambda n, _: at(n + 1)
        )
        fit = model.fit
        model.fit = lambda *args, **options: fit(*args, **options, callbacks=[callback])


@pytest.mark.parametrize(
    ("name", "epochs"), [("transformers", 0.5), ("lightning", 2), ("keras", 2), ("accelerate", 2)]
)
def test_a_job_with_a_straggler_equals_fedavg_over_copies_of_the_script(
    tmp_path, monkeypatch, name, epochs
):
    from tests.reference.scripts.compare import counted_updates
    from tests.reference.scripts.threads import timed_training

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    text = DATA + SCRIPTS[name]
    (tmp_path / "train.py").write_text(text)
    spec = {
        "rounds": ROUNDS,
        "workers.replicas": 2,
        "quorum.percent": 50,
        "quorum.graceSeconds": 5,
        "workload.epochs": epochs,
    }
    spec |= {"task.script.path": "train.py", "task.script.args": ["{index}", "{epochs}"]}
    with timed_training() as bases:
        record = run_job(Scenario(0, spec, Faults(slow={(1, 1): 30.0})), tmp_path)
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    counted = {(number, 0): epochs for number in range(1, ROUNDS + 1)} | {
        (number, 1): epochs for number in range(2, ROUNDS + 1)
    }
    assert {
        key: event["epochs"] for key, event in counted_updates(record.events).items()
    } == counted

    results = {}
    for index in range(2):
        own = [key for key in counted if key[1] == index]
        exchange = Exchange(name, [(counted[key], bases[key[0]]) for key in own])
        monkeypatch.setattr(sys, "argv", ["train.py", str(index), str(int(ROUNDS * epochs))])
        with patch.multiple(fedcore, epochs=exchange.epochs, federate=exchange.federate):
            exec(text, {})
        results |= zip(own, exchange.results, strict=True)
    for number in range(1, ROUNDS + 1):
        indexes = [index for at, index in counted if at == number]
        for tensor, found in bases.get(number + 1, record.model).items():
            expected = np.average(
                [results[number, index][tensor] for index in indexes],
                0,
                [14 + 2 * index for index in indexes],
            )
            assert not np.array_equal(found, bases[number][tensor])
            np.testing.assert_allclose(
                found, expected, rtol=0, atol=1e-5, err_msg=f"{tensor} after round {number}"
            )


LOG_TORCH_RATES = """
from torch.optim.optimizer import register_optimizer_step_pre_hook
register_optimizer_step_pre_hook(lambda optimizer, *_: log(optimizer.param_groups[0]["lr"]))
"""
LOG_KERAS_RATES = """
import keras
class Log(keras.callbacks.Callback):
    def on_epoch_begin(self, *_):
        log(float(self.model.optimizer.learning_rate))
"""


def rate_logging_script(name):
    """Return a script that writes its learning rates to a file. All workers have the same data."""
    text = DATA.replace("14 + 2 * index", "16")
    text += "log = lambda rate: print(rate, file=open(f'rates-{index}', 'a'), flush=True)\n"
    if not name.startswith("keras"):
        return text + LOG_TORCH_RATES + SCRIPTS[name]
    text += LOG_KERAS_RATES + SCRIPTS["keras"].replace("verbose=0", "verbose=0, callbacks=[Log()]")
    if name == "keras":
        return text
    text = text.replace("keras.optimizers.schedules.CosineDecay(0.03, 4 * epochs)", "0.03")
    return text.replace(
        "[Log()", "[keras.callbacks.LearningRateScheduler(lambda _, rate: 0.9 * rate), Log()"
    )


@pytest.mark.parametrize("name", [*SCRIPTS, "keras with a callback"])
def test_a_balanced_straggler_begins_each_round_at_the_rate_of_the_others(
    tmp_path, monkeypatch, name
):
    from tests.reference.scripts.compare import counted_updates
    from tests.reference.scripts.threads import timed_training

    monkeypatch.setenv("KERAS_BACKEND", "jax")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "train.py").write_text(rate_logging_script(name))
    spec = {
        "rounds": ROUNDS,
        "workers.replicas": 2,
        "workload.policy": "balanced",
        "workload.epochs": 3,
        "task.script.path": "train.py",
        "task.script.args": ["{index}", "{epochs}"],
    }
    slow = {(1, number): 30.0 for number in range(1, ROUNDS + 1)}
    with timed_training():
        record = run_job(Scenario(0, spec, Faults(slow=slow)), tmp_path)
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    by_round = np.loadtxt(tmp_path / "rates-0").reshape(ROUNDS, -1)
    assert by_round[-1, 0] < by_round[0, 0] / 2

    # Keras's scripts log a rate for each epoch, and the others for each step.
    updates = counted_updates(record.events)
    expected = []
    for number, rates in enumerate(by_round, 1):
        epochs = updates[number, 1]["epochs"]
        assert epochs <= 1
        expected += [*rates[: max(round(len(rates) * epochs / 3), 1)]]
    np.testing.assert_allclose(np.loadtxt(tmp_path / "rates-1"), expected, rtol=1e-6)
