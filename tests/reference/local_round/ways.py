"""A linear regression, written in each way that people bring their training to FedCore."""

import random
from dataclasses import asdict, dataclass, replace

import numpy as np

from tests.reference.jobs import Faults, Scenario

RATE = 0.05
BATCH_SIZE = 3
SIZES = (11, 14, 20, 13, 17, 12, 16, 19)


def rows(index):
    """Return the inputs of a site, of shape (rows, 3), and its targets, of shape (rows, 1)."""
    generator = np.random.default_rng(index)
    inputs = generator.normal(0.3 * index, 1, (SIZES[index], 3))
    targets = inputs[:, :1] * (1 + index) + generator.normal(size=(SIZES[index], 1))
    return inputs.astype(np.float32), targets.astype(np.float32)


class OwnSampler:
    """Yields the numbers of the rows, in a new order each time."""

    def __init__(self, count):
        self._count = count
        self._generator = np.random.default_rng(count)

    def __len__(self):
        return self._count

    def __iter__(self):
        return iter(self._generator.permutation(self._count).tolist())


@dataclass(frozen=True)
class Recipe:
    """The choices of the training code."""

    way: str
    accumulation: int = 1
    momentum: float = 0.0
    decays: bool = False
    """Whether the learning rate falls linearly to 0 over the job."""
    is_stream: bool = False
    has_own_sampler: bool = False
    """Whether a sampler of the script's own shuffles the rows, with a generator of its own."""

    def text(self):
        """Return the code. A script takes its index, and the job's length and unit."""
        constants = "".join(f"{name.upper()} = {value!r}\n" for name, value in asdict(self).items())
        return _IMPORTS + constants + _WAYS[self.way]


_IMPORTS = """
import math, sys
import fedcore
from tests.reference.local_round.ways import BATCH_SIZE, RATE, OwnSampler, rows
"""
_SITE = """
index, length, unit = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
x, y = rows(index)
steps = length if unit == "steps" else length * math.ceil(len(x) / BATCH_SIZE / ACCUMULATION)
"""
_TORCH = """
import torch
from torch.utils.data import DataLoader, IterableDataset

records = [{"inputs": torch.tensor(inputs), "labels": torch.tensor(labels)} for inputs, labels in zip(x, y)]

class Stream(IterableDataset):
    def __iter__(self):
        return iter(records)

data = Stream() if IS_STREAM else records
sampler = OwnSampler(len(x)) if HAS_OWN_SAMPLER else None
torch.manual_seed(index)
net = torch.nn.Linear(3, 1)
optimizer = torch.optim.SGD(net.parameters(), RATE, MOMENTUM)

def compute_loss(batch):
    return (net(batch["inputs"]) - batch["labels"]).square().mean()

def make_scheduler():
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - DECAYS * step / steps)
"""  # noqa: E501
_WAYS = {
    "task": """
import torch
from fedcore.tasks import TorchTask

def task(context):
    rounds = int(context.parameters["rounds"])
    return TorchTask(
        module=lambda: torch.nn.Linear(3, 1),
        optimizer=lambda parameters: torch.optim.SGD(parameters, RATE, MOMENTUM),
        loss=torch.nn.MSELoss(),
        train_data=rows(context.index),
        batch_size=BATCH_SIZE,
        schedule=lambda done: 1 - DECAYS * done / rounds,
        keep_optimizer_state=True,
    )
""",
    "script": _SITE
    + _TORCH
    + """
loader, scheduler = DataLoader(data, BATCH_SIZE, sampler=sampler), make_scheduler()
for epoch in fedcore.epochs(length, net, optimizer, scheduler, loader, samples=len(x)):
    has_gradients = False
    for number, batch in fedcore.batches(loader).enumerate(1):
        (compute_loss(batch) / ACCUMULATION).backward()
        has_gradients = number % ACCUMULATION != 0
        if not has_gradients:
            optimizer.step(), scheduler.step(), optimizer.zero_grad()
    if has_gradients:
        optimizer.step(), scheduler.step(), optimizer.zero_grad()
""",
    "transformers": _SITE
    + _TORCH
    + """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net

    def forward(self, inputs, labels):
        return {"loss": compute_loss({"inputs": inputs, "labels": labels})}

arguments = TrainingArguments(
    "output", max_steps=1000, per_device_train_batch_size=BATCH_SIZE, gradient_accumulation_steps=ACCUMULATION, max_grad_norm=0,
    lr_scheduler_type="linear" if DECAYS else "constant", train_sampling_strategy="sequential", save_strategy="no", disable_tqdm=True,
)
trainer = Trainer(Model(), arguments, train_dataset=data, optimizers=(optimizer, None))
if HAS_OWN_SAMPLER:
    trainer._get_train_sampler = lambda *_: sampler
fedcore.federate(trainer, samples=len(x)).train()
""",  # noqa: E501
    "lightning": _SITE
    + _TORCH
    + """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net

    def training_step(self, batch, _index):
        return compute_loss(batch)

    def configure_optimizers(self):
        return [optimizer], [{"scheduler": make_scheduler(), "interval": "step"}]

trainer = lightning.Trainer(
    accumulate_grad_batches=ACCUMULATION, logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    **{f"max_{unit}": length},
)
fedcore.federate(trainer, samples=len(x)).fit(Model(), DataLoader(data, BATCH_SIZE, sampler=sampler))
""",  # noqa: E501
    "keras": _SITE
    + """
import itertools, keras

dense = keras.layers.Dense(1, kernel_initializer="ones", name="dense")
model = keras.Sequential([keras.Input((3,)), dense], name="net")
rate = keras.optimizers.schedules.PolynomialDecay(RATE, steps, 0.0) if DECAYS else RATE
model.compile(keras.optimizers.SGD(rate), "mse")
fedcore.federate(model, samples=len(x))
if IS_STREAM:
    batches = [(x[start : start + BATCH_SIZE], y[start : start + BATCH_SIZE]) for start in range(0, len(x), BATCH_SIZE)]
    model.fit((batch for batch in itertools.cycle(batches)), steps_per_epoch=4, epochs=length, verbose=0)
else:
    model.fit(x, y, batch_size=BATCH_SIZE, epochs=length, shuffle=False, verbose=0)
""",  # noqa: E501
}


def draw(way, seed):
    """Return the recipe and the job of a seed. Some combinations have to be refused."""
    rng = random.Random(f"{way} {seed}")
    rounds = rng.randint(3, 4)
    spec = {"rounds": rounds, "workers.replicas": 3, "quorum.percent": 66}
    faults = Faults()
    if rng.random() < 0.6:
        spec["workload.steps"] = rng.choice([2, 3, 5, 7])
    else:
        spec["workload.epochs"] = rng.choice([1, 2])
    if rng.random() < 0.3:
        spec["workload.proximalMu"] = 0.5
    if rng.random() < 0.25:
        spec["strategy.entrypoint"] = "fedcore.strategy:Scaffold"

    # A slow worker either stops early, or sends an update that does not count.
    is_masked = rng.random() < 0.25
    slow_worker = rng.randrange(3)
    if rng.random() < 0.45:
        spec["workload.policy"] = "balanced"
        faults.slow = {(slow_worker, number): 4.0 for number in range(1, rounds + 1)}
    elif not is_masked and rng.random() < 0.7:
        spec["quorum.graceSeconds"] = 5
        faults.slow = {(slow_worker, rng.randrange(1, rounds)): 30.0}
    if is_masked:
        spec |= {"security.secureAggregation.mode": "required", "quorum.percent": 100}
    requests = range(2, (18 if is_masked else 6) * rounds)
    faults.worker_crashes = set(rng.sample(requests, rng.choice([0, 1, 2])))
    faults.coordinator_crashes = set(rng.sample(requests, rng.choice([0, 0, 1])))

    recipe = Recipe(
        way,
        accumulation=rng.choice([1, 2, 3]),
        momentum=rng.choice([0.0, 0.0, 0.5]),
        decays=rng.random() < 0.7,
        is_stream=rng.random() < 0.25,
    )
    if way not in {"task", "keras"} and not recipe.is_stream:
        recipe = replace(recipe, has_own_sampler=rng.random() < 0.4)
    if way == "task":
        recipe = replace(recipe, accumulation=1, is_stream=False)
        spec |= {"task.entrypoint": f"way_{seed}:task", "task.parameters": {"rounds": str(rounds)}}
    else:
        unit = "steps" if "workload.steps" in spec else "epochs"
        arguments = ["{index}", f"{{{unit}}}", unit]
        spec |= {"task.script.path": "train.py", "task.script.args": arguments}
    # Keras accumulates across epochs, and has another formula for momentum.
    if way == "keras":
        recipe = replace(recipe, accumulation=1, momentum=0.0)
    return recipe, Scenario(seed, spec, faults, is_random=True)


def draw_late(way, seed):
    """Return a recipe, and a job by steps in which a site that loads slowly is late once."""
    rng = random.Random(f"late {way} {seed}")
    recipe, scenario = draw(way, seed)
    rounds = 7
    spec = {
        path: value
        for path, value in scenario.spec.items()
        if path.startswith("task.") or path == "workload.proximalMu"
    }
    spec |= {"rounds": rounds, "workers.replicas": 3, "quorum.percent": 66}
    spec |= {"workload.steps": rng.choice([2, 3, 5]), "quorum.graceSeconds": 5}
    if way == "task":
        spec["task.parameters"] = {"rounds": str(rounds)}
    else:
        spec["task.script.args"] = ["{index}", "{steps}", "steps"]

    # A training takes about 7 s, so a round that waits in vain takes 12 s. Loading ends early in
    # the next round, around the end of its grace period, later in it, or in the round after it.
    faults = Faults(loading_seconds=[8.0, 20.0, 4.0, 1.0][seed % 4])
    faults.slow = {(index, number): 6.0 for index in range(3) for number in range(1, rounds + 1)}
    faults.slow[rng.randrange(3), rng.choice([1, 2])] = 30.0
    if seed % 3 == 2:
        faults.worker_crashes = set(rng.sample(range(2, 20 * rounds), 2))
        faults.coordinator_crashes = set(rng.sample(range(2, 20 * rounds), rng.choice([0, 1])))
    return recipe, Scenario(seed, spec, faults, is_random=True)
