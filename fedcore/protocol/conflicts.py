"""The options that rule out other options, and how to find two that conflict.

Algorithms declare their own `Option`; all others are declared here. Both sides use these
declarations: the job's validation (`fedcore.spec.compatibility`), and each worker, which does not
trust the coordinator to have validated anything.
"""

from __future__ import annotations

from itertools import product
from typing import TYPE_CHECKING, NamedTuple

from fedcore.protocol.capabilities import Capability, Option

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# Fields of a job

SECURE_AGGREGATION = Option(
    "security.secureAggregation.mode",
    ("required",),
    name="secure aggregation",
    needs_for_now={Capability.OWN_WORKER},
    removes={Capability.EACH_UPDATE: "the coordinator sees only the sum of the updates"},
)
SIMULATION = Option(
    "simulation",
    removes={
        Capability.OWN_WORKER: "a simulation trains many clients in one worker",
        Capability.PARTIAL_WORK: "a simulation does not model speed",
    },
)
OTHER_ALGORITHM = Option(
    "aggregation.algorithm",
    name="aggregation.algorithm other than fedavg",
    needs={Capability.BUILT_IN_AGGREGATION},
)
SERVER_OPTIMIZER = Option("aggregation.serverOptimizer", needs={Capability.BUILT_IN_AGGREGATION})
COMPRESSION = Option("transport.compression", needs={Capability.DELTA})
CLIP_NORM = Option("aggregation.clipNorm", needs={Capability.DELTA})
MAX_NORM = Option("aggregation.maxNorm", needs={Capability.DELTA, Capability.PUBLIC_NORMS})
PRIVACY = Option(
    "privacy",
    needs={Capability.TRAIN_ONLY},
    needs_for_now={Capability.PRIVATE_STEPS},
    removes={
        Capability.EXACT_TRAINING: "the privacy budget covers only the job's own noisy training",
        Capability.PARTIAL_WORK: "the noise is calibrated for the full work and the usual weights",
    },
)
RECORD_PRIVACY = Option(
    "privacy.unit",
    ("record", "patient"),
    removes={
        Capability.EXACT_METRICS: "exact metrics would reveal records",
        Capability.OWN_STEPS: "FedCore has to add noise to each step",
    },
)
CLIENT_PRIVACY = Option(
    "privacy.unit",
    ("client",),
    needs={Capability.DELTA, Capability.SUM},
    needs_for_now={Capability.EACH_UPDATE, Capability.BUILT_IN_AGGREGATION},
    removes={
        Capability.PUBLIC_SAMPLE: "client-level privacy needs a secret sample of random size",
        Capability.PUBLIC_NORMS: (
            "client-level privacy publishes only the noisy mean, for which privacy.clip limits "
            "each update"
        ),
        Capability.LOCAL_NOISE: "with client-level privacy, only the coordinator adds noise",
    },
)
NOISY_METRICS = Option(
    "privacy.metrics",
    needs={Capability.LOCAL_NOISE},
    advice="remove it, or use privacy.revealMetrics for public data",
)
REVEAL_METRICS = Option(
    "privacy.revealMetrics",
    needs={Capability.EXACT_METRICS},
    advice="use privacy.metrics instead, such as [{name: accuracy, max: 1}]",
)
STRATEGY = Option(
    "strategy",
    removes={
        Capability.BUILT_IN_AGGREGATION: "a strategy computes the next model itself",
    },
)
OTHER_METHODS = Option(
    "strategy.methods",
    name="strategy.methods other than train",
    removes={
        Capability.TRAIN_ONLY: "only train adds noise",
        Capability.ANY_WEIGHTS: "the statistics of other methods need the true weights",
    },
)
OTHER_REPLIES = Option(
    "strategy.methods",
    name="a strategy that does more than train",
    removes={
        Capability.DELTA: "such a strategy's replies need not be trained models",
        Capability.TRAINED_MODELS: "such a strategy's replies need not be trained models",
    },
)
"""Other methods show this in the job's spec. A request can also show it: by asking ``train`` for
anything but the mean of the models."""
BASELINES = Option(
    "evaluation.baselines",
    needs={Capability.DELTA, Capability.EXACT_TRAINING, Capability.REPEATABLE},
)
FINAL_EVALUATION_ONLY = Option(
    "evaluation.everyRounds",
    (0,),
    removes={Capability.EARLY_STOP: "only the final model is evaluated"},
)
TARGET = Option("evaluation.target", needs={Capability.EARLY_STOP})
PATIENCE = Option("evaluation.patience", needs={Capability.EARLY_STOP})
WORKERS_PER_ROUND = Option(
    "quorum.workersPerRound",
    needs={Capability.OWN_WORKER, Capability.PUBLIC_SAMPLE},
    advice="use simulation.clientsPerRound",
)
BALANCED = Option(
    "workload.policy",
    ("balanced",),
    needs={Capability.PARTIAL_WORK, Capability.DELTA},
    advice="set workload.policy to fixed",
)
SITES = Option("workers.sites", needs={Capability.OWN_WORKER})
SCRIPT = Option(
    "task.script",
    needs={Capability.OWN_WORKER, Capability.TRAINED_MODELS},
    needs_for_now={Capability.OWN_STEPS},
    advice="write the script as a task (task.entrypoint)",
)
STEPS = Option("workload.steps", needs={Capability.COUNTED_STEPS})
FEDPROX = Option("workload.proximalMu", needs={Capability.GRADIENTS})
EQUAL_WEIGHTS = Option("aggregation.weighting", ("equal",), needs={Capability.ANY_WEIGHTS})
SCAFFOLD = Option(
    "strategy.entrypoint",
    ("fedcore.strategy:Scaffold",),
    needs={Capability.EXACT_TRAINING, Capability.GRADIENTS},
    removes={
        Capability.PARTIAL_WORK: "control variates assume the full work",
        Capability.DELTA: "SCAFFOLD's replies also have control variates",
    },
)

# Requests of a strategy

EACH_REPLY = Option(name="a strategy that needs each reply", needs={Capability.EACH_UPDATE})
EXTRA_ARRAYS = Option(
    name="a request with extra",
    removes={
        Capability.REPEATABLE: (
            "extra arrays, such as control variates, belong to the federated model and its clients"
        ),
        Capability.PARTIAL_WORK: "extra arrays, such as control variates, assume the full work",
    },
)

# Flower apps

FLOWER_APP = Option(
    name="a Flower app",
    removes={
        Capability.PRIVATE_STEPS: "a ClientApp has its own training loop",
        Capability.PARTIAL_WORK: "a ClientApp decides how much it trains",
        Capability.COUNTED_STEPS: "a ClientApp decides how much it trains",
        Capability.GRADIENTS: "a ClientApp has its own training loop",
        Capability.ANY_WEIGHTS: "the ServerApp weights the replies",
        Capability.EARLY_STOP: "the ServerApp must reach its end",
        Capability.REPEATABLE: "a ClientApp only answers the messages of its ServerApp",
    },
)

# Models of a script

OTHER_FRAMEWORK = Option(
    name="a model that is no PyTorch module",
    removes={Capability.GRADIENTS: "FedCore cannot reach the gradients of other frameworks"},
)

# Settings of one worker

SITE_POLICY = Option(name="a site's policy or privacy ledger", needs={Capability.OWN_WORKER})


class Conflict(NamedTuple):
    """``option`` needs a ``capability`` that ``other`` removes."""

    option: Option
    other: Option
    capability: Capability

    @property
    def reason(self) -> str:
        """Why the two cannot be combined."""
        return self.other.removes[self.capability]

    @property
    def refusal(self) -> str:
        """The two options, and why they cannot be combined."""
        yet = "" if self.capability in self.option.needs else " yet"
        return f"{self.option} cannot be used with {self.other}{yet}, because {self.reason}"

    @property
    def message(self) -> str:
        """The refusal, with advice for the author of the job."""
        if SECURE_AGGREGATION in (self.option, self.other):
            return f'{self.refusal}; change it, or set {SECURE_AGGREGATION.path} to "off"'
        return f"{self.refusal}; {self.option.advice or 'remove one of the two'}"


def find_conflicts(options: Sequence[Option]) -> Iterator[Conflict]:
    """Yield each pair of these options that cannot be combined."""
    for other, option in product(options, repeat=2):
        if option is other:
            continue
        for capability in other.removes:
            if capability in option.needs or capability in option.needs_for_now:
                yield Conflict(option, other, capability)
                break  # one reason is enough


def find_conflict(options: Sequence[Option]) -> Conflict | None:
    """Return the first pair of these options that cannot be combined, or None."""
    return next(find_conflicts(options), None)
