"""Draw a small PyTorch script from ordinary idioms, and a job for it."""

import random
from dataclasses import dataclass
from textwrap import indent

from tests.reference.jobs import Faults, Scenario

SHORT_RUN = range(50)
LONG_RUN = range(2000)
RATE = 0.03
BASE = {
    "quorum.percent": 66,
    "task.script.path": "train.py",
    "task.script.args": ["{index}", "{epochs}"],
}

_LOADERS = {
    "in order": "DataLoader(Subset(data, rows), 4)",
    "shuffled": "DataLoader(Subset(data, rows), 4, shuffle=True)",
    "own generator": "DataLoader(Subset(data, rows), 4, shuffle=True, generator=generator)",
    "sampler": "DataLoader(data, 4, sampler=SubsetRandomSampler(rows))",
    "shorter epoch": (
        "DataLoader(data, 4, sampler=RandomSampler(data, num_samples=len(rows), "
        "generator=generator))"
    ),
    "batch sampler": (
        "DataLoader(data, batch_sampler=BatchSampler(SubsetRandomSampler(rows, generator), 4, "
        "drop_last=False))"
    ),
    "batches as items": (
        "DataLoader(data, None, sampler=BatchSampler(SubsetRandomSampler(rows), 4, "
        "drop_last=False))"
    ),
    "own batch sampler": "DataLoader(data, batch_sampler=Buckets())",
    "own sampler": "DataLoader(data, 4, sampler=Shuffled())",
}
_OPTIMIZERS = {"SGD": "SGD(trained, rate(), momentum=0.9)", "AdamW": "AdamW(trained, rate())"}
_SCHEDULERS = {
    "none": "",
    "by hand": "",
    "plateau": "ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)",
    "step": "StepLR(optimizer, 2, 0.7)",
    "linear": "LinearLR(optimizer, 1.0, 0.0, total_iters=LENGTH)",
    "cosine": "CosineAnnealingLR(optimizer, LENGTH)",
    "lambda": "LambdaLR(optimizer, lambda step: 1 - step / LENGTH)",
    "one cycle": f"OneCycleLR(optimizer, {RATE}, total_steps=LENGTH + 1)",
    "sequential": (
        "SequentialLR(optimizer, [LinearLR(optimizer, 0.5, total_iters=1), "
        "CosineAnnealingLR(optimizer, LENGTH)], [1])"
    ),
    "chained": (
        "ChainedScheduler([ExponentialLR(optimizer, 0.9), PolynomialLR(optimizer, LENGTH, 2)])"
    ),
    "two": "ExponentialLR(optimizer, 0.9), CosineAnnealingLR(optimizer, LENGTH)",
}
IDIOMS = {
    "loader": [*_LOADERS],
    "optimizer": [*_OPTIMIZERS],
    "scheduler": [*_SCHEDULERS],
    "interval": ["epoch", "step"],
    "accumulation": [1, 2, 3, 8],
    "last batches": ["step", "carry over"],
    "zero_grad": ["after the step", "in place", "before the batch"],
    "layer": ["Identity()", "BatchNorm1d(3)", "Dropout(0.2)"],
    "tied": [False, True],
    "freezing": ["never", "always", "at first", "later", "new group"],
    "ema": ["none", "beside the model", "in the model"],
    "noise": [False, True],
    "evaluates": [False, True],
}
_ITERABLES = {
    "count": "EPOCHS",
    "from one": "range(1, EPOCHS + 1)",
    "iterable": "list(range(1, EPOCHS + 1))",
    "endless": "itertools.count(1)",
}
_BATCHES = {
    "loader": "loader",
    "with a length": "fedcore.batches(loader)",
    "without a length": "fedcore.batches(batch for batch in loader)",
}
LOOP_IDIOMS = {
    "loop": [*_ITERABLES, "bare sync", "trees"],
    "sync inside": [False, True],
    "optional object": [False, True],
    "batches": [*_BATCHES],
    "edited rate": [False, True],
}
"""How the script calls FedCore, and whether a continued run has another learning rate."""
_COUNTERS = {
    "none": ("", "0", ""),
    "variable": ("count = 0", "count", "count += 1"),
    "product": ("count = 1.0", "count", "count *= 1.1"),
    "attribute": ("run = types.SimpleNamespace(count=0)", "run.count", "run.count += 1"),
    "entry": ("run = collections.Counter()", "run['count']", "run['count'] += 1"),
    "history": ("history = []", "len(history)", "history.append(loss.item())"),
    "closure": (
        (
            "def counter():\n    calls = 0\n    def tick(by):\n        nonlocal calls\n"
            "        calls += by\n        return calls\n    return tick\ntick = counter()"
        ),
        "tick(0)",
        "tick(1)",
    ),
    "itertools": ("ticks, count = itertools.count(1), 0", "count", "count = next(ticks)"),
    "generator": ("ticks = (tick for tick in range(10**6))", "next(ticks)", ""),
}
"""What sets up a count of batches, reads it, and advances it."""
_METER = """\
class Meter:
    def __init__(self):
        self.sum, self.count = 0.0, 0

    def add(self, value):
        self.sum += value
        self.count += 1

meter = Meter()"""
_SUMS = {
    "number": ("", "total = 0.0", "total += loss.item()", "total / len(loader)"),
    "counted": ("", "total = seen = 0", "total += loss.item(); seen += 1", "total / seen"),
    "list": ("", "losses = []", "losses.append(loss.item())", "sum(losses) / len(losses)"),
    "tensor": (
        "totals = torch.zeros(2, dtype=torch.float64, device=DEVICE)",
        "totals.zero_()",
        "totals[0].add_(loss.detach()), totals[1].add_(1)",
        "(totals[0] / totals[1]).item()",
    ),
    "meter": (_METER, "meter.__init__()", "meter.add(loss.item())", "meter.sum / meter.count"),
    "new meter": (_METER, "meter = Meter()", "meter.add(loss.item())", "meter.sum / meter.count"),
}
"""What sets up a running loss, begins it in an epoch, adds to it, and reads its mean."""
VARIABLE_IDIOMS = {
    "counter": [*_COUNTERS],
    "sums": [*_SUMS],
    "best": [False, True],
    "shuffled rows": [False, True],
    "scope": ["module", "main", "epoch function"],
}
"""The script's own variables. A count sets the rate by hand, or else the weight of the loss."""
_BARE_SYNC = """\
synced = fedcore.sync(model, {objects}, evaluate={evaluate})
while synced.epochs < EPOCHS and not synced.is_over:
    epoch = synced.epochs
{body}    synced = fedcore.sync(model)
"""
# As with JAX, the arrays cannot be changed, and the optimizer's state is a value.
_TREES = """\
def load(tree):
    net.load_state_dict({{name: torch.tensor(array) for name, array in tree["net"].items()}})

def evaluate_tree(tree):
    load(tree)
    return evaluate()

def exchange():
    tree = {{"net": {{name: tensor.cpu().numpy().copy() for name, tensor in net.state_dict().items()}}}}
    for array in tree["net"].values():
        array.flags.writeable = False
    synced = fedcore.sync(tree, optimizer.state_dict(), loader, evaluate={evaluate} and evaluate_tree)
    load(synced.model)
    optimizer.load_state_dict(synced.objects[0])
    return synced

synced = exchange()
while synced.epochs < EPOCHS and not synced.is_over:
    epoch = synced.epochs
{body}    synced = exchange()
"""  # noqa: E501
_IMPORTS = """\
import collections, copy, itertools, math, random, sys, types
import fedcore
import numpy as np
import torch
from torch import nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import *
from torch.utils.data import *
"""
_NEW_GROUP = """\
if epoch == 1:
    optimizer.add_param_group({"params": net[0].requires_grad_(True).parameters(), "lr": 0.01})"""
_DATA = """\
random.seed(INDEX), np.random.seed(INDEX), torch.manual_seed(INDEX + 1)
x = torch.randn(24, 3, dtype=DTYPE).to(DEVICE) + INDEX
data, rows, generator = TensorDataset(x, x.sin()), list(range(10 + 4 * INDEX)), torch.Generator().manual_seed(INDEX)

class Buckets:
    def __len__(self):
        return 3

    def __iter__(self):
        order = random.sample(rows, len(rows))
        return iter([order[:2], order[2:7], order[7:]])

class Shuffled:
    def __init__(self):
        self.random = np.random.default_rng(INDEX)

    def __len__(self):
        return len(rows)

    def __iter__(self):
        return iter(self.random.permutation(rows).tolist())

def evaluate():
    losses = [(model["net"](inputs) - targets).square().mean().item() for inputs, targets in DataLoader(data, 12)]
    return {"samples": len(data), "loss": sum(losses) / 2}
"""  # noqa: E501
PLAIN = {name: values[0] for name, values in (IDIOMS | LOOP_IDIOMS | VARIABLE_IDIOMS).items()}
"""The first value of each idiom."""


@dataclass(frozen=True)
class Script:
    """The parts of a script. They expect the variables ``INDEX`` and ``EPOCHS``."""

    idioms: dict
    setup: str
    schedule: str
    """Creates ``schedulers``, which are stepped ``PER_EPOCH`` times in each epoch."""
    epoch: str
    """The training in the body of the loop. It leaves the mean loss in ``mean_loss``."""
    rest: str
    """The rest of the body, which follows a ``sync`` inside ``epochs``."""

    def text(self):
        """Return the file, which takes the worker's index and the number of epochs as arguments."""
        head = f"{_IMPORTS}INDEX, EPOCHS = map(int, sys.argv[1:])\n"
        program = f"{self.setup.removeprefix(_IMPORTS)}{self.schedule}{self._loop()}"
        if self.idioms["scope"] == "main":
            body = indent(f"{program}return locals()\n", "    ")
            return f"{head}def main():\n{body}globals().update(main())\n"
        return head + program

    def _loop(self):
        kind = self.idioms["loop"]
        evaluate = "evaluate" if self.idioms["evaluates"] else None
        objects = "*schedulers, optimizer, loader, *others"
        if self.idioms["optional object"]:
            objects = f"None, {objects}"
        definition, epoch = "", self.epoch
        if self.idioms["scope"] == "epoch function":
            body = indent(f"global count\n{epoch}return mean_loss\n", "    ")
            definition = f"def train(epoch, loader):\n{body}"
            epoch = "mean_loss = train(epoch, loader)\n"
        training = epoch + "fedcore.log(loss=mean_loss)\n"
        if kind not in _ITERABLES:
            template = _TREES if kind == "trees" else _BARE_SYNC
            body = indent(training + self.rest, "    ")
            return definition + template.format(objects=objects, evaluate=evaluate, body=body)

        has_sync = self.idioms["sync inside"]
        body = _lines(
            kind != "count" and "epoch -= 1",
            training,
            has_sync and "synced = fedcore.sync(model)",
            self.rest,
            has_sync and "if synced.is_over:\n    checkpoint = copy.deepcopy(model.state_dict())",
            kind == "endless" and "if synced.is_over or synced.epochs == EPOCHS:\n    break",
        )
        return (
            f"{definition}for epoch in fedcore.epochs({_ITERABLES[kind]}, model, {objects}, "
            f"evaluate={evaluate}):\n{indent(body, '    ')}"
        )


def draw(seed):
    """Return a script and its job."""
    rng = random.Random(seed)
    idioms = {name: rng.choice(values) for name, values in IDIOMS.items()}
    if idioms["accumulation"] == 8:  # more than an epoch has, so the script would never train
        idioms["last batches"] = "step"
    # PyTorch's schedulers with a plan cannot follow a new group.
    if idioms["freezing"] == "new group":
        idioms["scheduler"] = rng.choice(["none", "by hand"])
    idioms |= _draw_loop(seed, idioms["scheduler"])
    idioms |= _draw_variables(seed, idioms)
    workers, rounds = rng.choice([1, 3]), rng.randint(2, 4)
    # A mean in float32 may differ from the reference in its last bit, which Adam would amplify.
    idioms["dtype"] = rng.choice(["float32", "float64"]) if workers == 1 else "float64"
    spec = BASE | {
        "rounds": rounds,
        "workers.replicas": workers,
        "workload.epochs": rng.randint(1, 3),
        "quorum.graceSeconds": 5,  # a straggler needs up to 2 s to learn that its round has closed
    }
    requests = range(2, 2 * workers * (rounds + 1))
    faults = Faults(
        worker_crashes=set(rng.sample(requests, rng.choice([0, 1, 2]))),
        coordinator_crashes=set(rng.sample(requests, rng.choice([0, 0, 1]))),
        first_rounds=rng.choice([0, rng.randrange(1, rounds)]),
    )
    if workers > 1 and rng.random() < 0.7:
        faults.slow = {(rng.randrange(workers), rng.randrange(1, rounds)): 30.0}
    faults.loading_seconds = rng.choice([0.0, 0.0, 3.0, 9.0])
    return write(idioms), Scenario(seed, spec, faults, is_random=True)


def draw_balanced(seed):
    """Return the script of a seed, and a balanced job in which one of three workers is slow."""
    script, scenario = draw(seed)
    scenario.spec |= {"workload.policy": "balanced", "workload.epochs": 3, "workers.replicas": 3}
    del scenario.spec["quorum.graceSeconds"]
    scenario.faults.slow = {(seed % 3, 1): 9.0}
    idioms = script.idioms | {"dtype": "float64"}
    # Such a script stops within an epoch, which only tests/reference/local_round can follow.
    if idioms["batches"] == "with a length":
        idioms["batches"] = "loader"
    return write(idioms), scenario


def _draw_loop(seed, scheduler):
    """Return the `LOOP_IDIOMS` of a seed, and the other idioms that these require."""
    rng = random.Random(f"loop {seed}")
    idioms = {name: rng.choice(values) for name, values in LOOP_IDIOMS.items()}
    if idioms["loop"] not in _ITERABLES:
        idioms["sync inside"] = False
    # Only the result of a sync tells the script when it may leave.
    if idioms["loop"] == "endless":
        idioms["sync inside"] = True
    # A tree has no place for what only a scheduler or a module knows.
    if idioms["loop"] == "trees" and scheduler not in {"none", "by hand"}:
        idioms["loop"] = "bare sync"
    if idioms["loop"] == "trees":
        idioms |= {"freezing": "never", "ema": "none", "last batches": "step", "edited rate": False}
    return idioms


def _draw_variables(seed, others):
    """Return the `VARIABLE_IDIOMS` of a seed."""
    rng = random.Random(f"variables {seed}")
    idioms = {name: rng.choice(values) for name, values in VARIABLE_IDIOMS.items()}
    # Only a rate shows that a generator has started over.
    if idioms["counter"] == "generator" and others["scheduler"] != "by hand":
        idioms["counter"] = "variable"
    # With a tree, the script passes all that it needs to `sync`.
    if others["loop"] == "trees":
        idioms |= {"counter": "none", "best": False, "shuffled rows": False}
    return idioms


def write(idioms):
    """Return the script with these idioms. tests/devices adds the idiom ``device``."""
    rounded = "ceil" if idioms["last batches"] == "step" else "floor"
    steps = f"math.{rounded}(len(loader) / {idioms['accumulation']})" if _by_step(idioms) else 1
    schedule = (
        f"PER_EPOCH = {steps}\nLENGTH = EPOCHS * PER_EPOCH\n"
        f"schedulers = [{_SCHEDULERS[idioms['scheduler']]}]\n"
    )
    return Script(idioms, _IMPORTS + _setup(idioms), schedule, _epoch(idioms), _rest(idioms))


def _by_step(idioms):
    return idioms["interval"] == "step" and idioms["scheduler"] != "plateau"


def _lines(*lines):
    return "".join(f"{line}\n" for line in lines if line)


def _setup(idioms):
    return _lines(
        f"DTYPE = torch.{idioms['dtype']}",
        f"DEVICE = {idioms.get('device', 'cpu')!r}",
        "torch.manual_seed(0)",
        (
            f"net = nn.Sequential(nn.Linear(3, 3), nn.{idioms['layer']}, nn.Tanh(), nn.Linear(3, "
            "3), nn.Tanh(), nn.Linear(3, 3)).to(DEVICE, DTYPE)"
        ),
        idioms["tied"] and "net[5].weight = net[3].weight",
        idioms["freezing"] in {"always", "at first", "new group"}
        and "net[0].requires_grad_(False)",
        "model, others, trained = nn.ModuleDict({'net': net}), [], list(net.parameters())",
        idioms["freezing"] in {"always", "new group"}
        and "trained = [parameter for parameter in trained if parameter.requires_grad]",
        idioms["ema"] != "none" and "ema = copy.deepcopy(net).requires_grad_(False).eval()",
        idioms["ema"] == "beside the model" and "others.append(ema)",
        idioms["ema"] == "in the model" and "model['ema'] = ema",
        _DATA,
        f"loader = {_LOADERS[idioms['loader']]}",
        f"rate = lambda: {RATE}{' * (1 + 1 / EPOCHS)' * idioms['edited rate']}",
        f"optimizer = {_OPTIMIZERS[idioms['optimizer']]}",
        _COUNTERS[idioms["counter"]][0],
        _SUMS[idioms["sums"]][0],
        "best, setbacks = math.inf, 0",
    )


def _epoch(idioms):
    has_ema, every = idioms["ema"] != "none", idioms["accumulation"]
    _, count, advance = _COUNTERS[idioms["counter"]]
    _, begin_sum, add_to_sum, mean = _SUMS[idioms["sums"]]
    counts_rate = idioms["scheduler"] == "by hand" and idioms["counter"] != "none"
    return _lines(
        idioms["freezing"] in {"at first", "later"}
        and f"if epoch == 1:\n    net[0].requires_grad_({idioms['freezing'] == 'at first'})",
        idioms["freezing"] == "new group" and _NEW_GROUP,
        idioms["scheduler"] == "by hand"
        and f"optimizer.param_groups[0]['lr'] = {RATE} * (1 - epoch / EPOCHS)",
        idioms["shuffled rows"] and "random.shuffle(rows)",
        begin_sum,
        f"for step, (inputs, targets) in enumerate({_BATCHES[idioms['batches']]}, 1):",
        idioms["noise"] and "    inputs = inputs + 0.1 * (random.random() + np.random.random())",
        "device" in idioms and "    inputs = inputs + 0.1 * torch.rand_like(inputs)",
        idioms["zero_grad"] == "before the batch"
        and f"    if (step - 1) % {every} == 0:\n        optimizer.zero_grad()",
        "    outputs = net(inputs)",
        "    loss = (outputs - targets).square().mean()",
        has_ema and "    loss = loss + (outputs - ema(inputs)).square().mean()",
        counts_rate and f"    optimizer.param_groups[0]['lr'] = {RATE} * 0.9 ** {count}",
        f"    weight = (1 + {0 if counts_rate else count} / 20) / (1 + setbacks)",
        f"    (weight * loss / {every}).backward()",
        f"    {add_to_sum}",
        advance and f"    {advance}",
        (
            f"    if step % {every} == "
            f"0{' or step == len(loader)' * (idioms['last batches'] == 'step')}:"
        ),
        "        optimizer.step()",
        idioms["zero_grad"] != "before the batch"
        and f"        optimizer.zero_grad(set_to_none={idioms['zero_grad'] != 'in place'})",
        _by_step(idioms) and "        for scheduler in schedulers:\n            scheduler.step()",
        has_ema and "        for mean, parameter in zip(ema.parameters(), net.parameters()):",
        has_ema and "            mean.lerp_(parameter.detach(), 0.1)",
        f"mean_loss = {mean}",
    )


def _rest(idioms):
    return _lines(
        idioms["sync inside"] and "torch.rand(1)  # as the loader of a validation does",
        idioms["best"] and "setbacks += mean_loss > 0.9 * best\nbest = min(best, mean_loss)",
        not _by_step(idioms)
        and (
            "for scheduler in schedulers:\n    "
            f"scheduler.step({'mean_loss' * (idioms['scheduler'] == 'plateau')})"
        ),
    )
