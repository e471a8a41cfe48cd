"""Random jobs. A seed determines the job, its task and its faults.

Each field of the job model is either in `OPTIONS` or in `NOT_DRAWN`; test_options.py enforces that.
A seeded generator is used instead of Hypothesis, because each seed has to begin with its own pair
of options for the long run to cover all pairs.
"""

import math
import random
from dataclasses import dataclass, field
from functools import cache
from itertools import combinations

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from pydantic import ValidationError

from fedcore.protocol.auth.keys import public_text
from fedcore.protocol.conflicts import EACH_REPLY, EXTRA_ARRAYS, OTHER_REPLIES
from fedcore.spec import Spec
from tests.reference.model import OPTIMIZERS, Job
from tests.reference.task import TRAITS

QUICK_RUN = range(8)
SHORT_RUN = range(200)
LONG_RUN = range(10_000)
"""The seeds of ``make test``, and those that the long tests play singly and in batches."""

_STRATEGIES = {
    "fedcore.strategy:FedAvg": [],
    "tests.reference.strategies:Scheduled": [],
    "tests.reference.strategies:Steered": [EXTRA_ARRAYS],
    "tests.reference.strategies:Drifting": [OTHER_REPLIES],
    "tests.reference.strategies:Maximum": [OTHER_REPLIES, EACH_REPLY],
}
"""The strategies that are drawn, and how their requests differ from plain training."""
BASE = {
    "rounds": 3,
    "workers.replicas": 4,
    "quorum.percent": 100,
    "task.entrypoint": "tests.reference.task:AwkwardTask",
}
OPTIONS = {
    "seed": [1, 2**31 - 1],
    "rounds": [1, 5],
    "task.initialWeights": ["start.safetensors"],
    "strategy.entrypoint": [*_STRATEGIES],
    "strategy.parameters": [True],
    "workers.replicas": [1, 2, 3, 5, 6],
    "workers.evaluators": [1, 2],
    "workers.sites": [True],
    "workers.maxSamples": [200, 2_000_000],
    "quorum.percent": [50, 75],
    "quorum.minWorkers": [2],
    "quorum.graceSeconds": [0, 10],
    "quorum.workersPerRound": [2, 3],
    "workload.policy": ["fixed", "balanced"],
    "workload.epochs": [0.5, 2.0],
    "workload.minEpochs": [0.4],
    "evaluation.everyRounds": [0, 2],
    "evaluation.metric": ["loss", "auc", "test_loss"],
    "evaluation.mode": ["max", "min"],
    "evaluation.target": [0.5, 25.0],
    "evaluation.patience": [1, 2],
    "evaluation.minDelta": [3.0],
    "evaluation.baselines": [True],
    "aggregation.algorithm": ["fedavg", "trimmedmean", "median"],
    "aggregation.weighting": ["samples", "equal"],
    "aggregation.serverOptimizer": [*OPTIMIZERS],
    "aggregation.parameters": [True],
    "aggregation.maxNorm": [8.0],
    "aggregation.clipNorm": [0.4],
    "transport.compression": [True],
    "transport.exactBytes": [0, 400],
    "simulation.clients": [6, 9],
    "simulation.clientsPerRound": [4],
    "coordinator.checkpoint.keep": [2],
    "coordinator.checkpoint.url": ["s3://bucket/run"],
    "security.secureAggregation.mode": ["off", "required"],
    "security.secureAggregation.colluding": [0, 2],
    "security.secureAggregation.minimumCohort": [4],
    "privacy.unit": ["record", "patient", "client"],
    "privacy.epsilon": [0.5],
    "privacy.clip": [0.3],
    "privacy.metrics": [True],
    "privacy.revealMetrics": [True],
}
"""The values that are drawn for each field. `expand` replaces True for sites, metrics and
parameters."""

_KUBERNETES = "only the operator reads it"
_SUPERVISOR = "only a supervisor reads it, and restarts are drawn as faults"
_LIMIT = "a time limit: it can fail a job, but changes no result"
NOT_DRAWN = {
    "task.entrypoint": "there is one task",
    **dict.fromkeys(
        ["task.script.path", "task.script.args", "task.script.processes"],
        "a script is a process; see tests/integrations/scripts",
    ),
    **dict.fromkeys(
        ["workload.steps", "workload.proximalMu"],
        "tests/tasks/algorithms has a reference of its own for them, with a TorchTask",
    ),
    "task.parameters": "they carry the traits of the task",
    "strategy.methods": "it only forbids requests; tests/strategy has jobs with other methods",
    "strategy.timeoutSeconds": _LIMIT,
    "task.checkpointSeconds": "tests/reference/long_rounds compares the bytes after restarts",
    "task.stallSeconds": "it restarts a process; tests/faults/test_stalls.py compares the bytes",
    "privacy.delta": "it changes only the noise, which is secret",
    "task.disclosure": (
        "it selects the bins of an AUC; tests/privacy/secure_aggregation/test_coarse_bins.py has "
        "both values"
    ),
    "task.analysis": "it stands for a task and a strategy; see tests/studies/analyses",
    **dict.fromkeys(
        ["task.dataset", "task.initialWeightsSha256"],
        "they decide whether a job is admitted; see tests/studies/federation/site",
    ),
    **dict.fromkeys(
        ["project.forSites"],
        "they decide whether a site starts its workers; see tests/studies/federation/site",
    ),
    "workers.maxInitialBytes": "a size limit: it can fail a job, but changes no result",
    "security.tls": "it encrypts connections",
    "metrics.perWorker": "it selects Prometheus metrics",
    "metrics.lingerSeconds": "it applies after the end",
    **dict.fromkeys(
        [
            "quorum.roundTimeoutSeconds",
            "quorum.lossGracePeriodSeconds",
            "startupDeadlineSeconds",
            "activeDeadlineSeconds",
        ],
        _LIMIT,
    ),
    **dict.fromkeys(["workers.maxRestartsPerWorker", "coordinator.maxRestarts"], _SUPERVISOR),
    "failurePolicy.restartBackoffSeconds": _SUPERVISOR,
    **dict.fromkeys(
        [
            "workers.image",
            "workers.resources",
            "workers.env",
            "workers.template",
            "workers.data",
            "workers.stateVolume",
            "workers.stateClaimTemplate",
            "workers.stateClaimName",
        ],
        _KUBERNETES,
    ),
    **{
        f"study.{name}": "it is shown to stewards; see tests/studies/federation/site"
        for name in ("title", "purpose", "contact", "ethicsReference", "metrics")
    },
    "study.codebook": "only analyses of tables use it; see tests/studies/analyses",
    "study.pretrainedModels": "only a site's sandbox uses them; see tests/studies/sandbox",
    "study.sums": "only a site's gate enforces it; see tests/sums",
    "study.terms": "they decide whether a job is admitted; see tests/studies/federation/site",
    **dict.fromkeys(["project.configMaps", "project.sha256", "project.requirements"], _KUBERNETES),
    **dict.fromkeys(["profile", "coordinator.image", "coordinator.template"], _KUBERNETES),
    **dict.fromkeys(
        ["coordinator.checkpoint.volumeClaimTemplate", "coordinator.checkpoint.claimName"],
        _KUBERNETES,
    ),
    **dict.fromkeys(
        ["coordinator.checkpoint.whenDeleted", "coordinator.checkpoint.ephemeral"], _KUBERNETES
    ),
    **dict.fromkeys(
        ["suspend", "resumeCount", "ttlSecondsAfterFinished", "cleanPodPolicy"], _KUBERNETES
    ),
}
"""The fields that cannot affect the result, and why."""

_CHANCES = {
    "strategy.entrypoint": 0.4,
    "evaluation.metric": 0.5,
    "evaluation.patience": 0.5,
    "evaluation.target": 0.3,
    "aggregation.serverOptimizer": 0.55,
    "transport.compression": 0.5,
    "transport.exactBytes": 0.6,
    "quorum.percent": 0.7,
    "aggregation.parameters": 0.5,
    "aggregation.clipNorm": 0.35,
    "simulation.clients": 0.35,
    "simulation.clientsPerRound": 0.5,
    "workers.sites": 0.3,
    "workers.replicas": 0.5,
    "workload.policy": 0.5,
    "aggregation.weighting": 0.5,
    "privacy.unit": 0.7,
    "privacy.epsilon": 0.15,
    "privacy.metrics": 0.6,
    "privacy.revealMetrics": 0.5,
}
"""How often a field is set, if not in a quarter of the jobs."""
_TRAIT_CHANCES = {
    "large": 0.1,
    "dominant": 0.3,
    "fewer-samples": 0.3,
    "empty": 0.3,
    "oversized": 0.2,
    "miscounts": 0.25,
    "diverges": 0.3,
    "fails-evaluation": 0.3,
}
_PARAMETERS = {
    "learningRate": "0.3",
    "momentum": "0.5",
    "beta1": "0.6",
    "beta2": "0.7",
    "tau": "0.1",
}
_STOPS_ON_TEST_SET = [
    ("workers.evaluators", 1),
    ("evaluation.metric", "test_loss"),
    ("evaluation.patience", 1),
]
_MASKED_TRIO = [("workers.replicas", 3), ("security.secureAggregation.mode", "required")]
STOP_EARLY = {"evaluation.patience": 1, "evaluation.minDelta": 1e9}
SETTINGS = [(path, value) for path, values in OPTIONS.items() for value in values]
PAIRS = [(one, other) for one, other in combinations(SETTINGS, 2) if one[0] != other[0]]
random.Random(0).shuffle(PAIRS)


@dataclass
class Faults:
    """What goes wrong. A number n stands for the nth request of all workers together."""

    lost_requests: set[int] = field(default_factory=set)
    lost_replies: set[int] = field(default_factory=set)
    worker_crashes: set[int] = field(default_factory=set)
    crashes_after_training: set[tuple[int, int]] = field(default_factory=set)
    """By client and round: its worker dies when it first sends the result, which a site has stored
    by then."""
    final_kills: dict[int, tuple[int, float]] = field(default_factory=dict)
    """By worker: how many requests it makes in the final evaluation before it is killed, and for
    how many seconds it stays away."""
    coordinator_crashes: set[int] = field(default_factory=set)
    slow: dict[tuple[int, int], float] = field(default_factory=dict)
    """Additional seconds of training, by client and round."""
    loading_seconds: float = 0.0
    """How long each start of a script or a `TorchTask` takes."""
    failures: set[int] = field(default_factory=set)
    """The job fails, and is continued."""
    first_rounds: int = 0
    """The job succeeds with this many rounds, and is continued with all of them."""
    stops_early: bool = False
    """The job stops after two evaluations, and is continued without ``evaluation.patience``."""
    approved_rollback: str = ""
    """What the sites approve after a checkpoint was damaged."""

    def __bool__(self):
        return any(vars(self).values())

    @property
    def killed_workers(self):
        return len(self.worker_crashes) + len(self.crashes_after_training) + len(self.final_kills)


@dataclass
class Scenario:
    seed: int
    spec: dict
    """Values by path."""
    faults: Faults
    is_random: bool = False
    """Otherwise, each crash must fall into the job, or a test could pass without it."""


@cache
def site_key(index):
    return Ed25519PrivateKey.from_private_bytes(bytes([index + 1]) * 32)


def site_policy(scenario):
    """Return a policy that grants exactly the job's rounds, or None if a policy may stop the job or
    change its result.
    """
    spec = scenario.spec
    if spec.get("task.entrypoint") != BASE["task.entrypoint"]:
        return None
    job, traits = Job(spec), set(spec["task.parameters"]["traits"].split())
    obstacles = {
        "a limit would measure a masked update": job.secure and "aggregation.maxNorm" in spec,
        "each reply needs the level detailed": job.strategy == "Maximum",
        "the gate sends the registered counts": "fewer-samples" in traits,
        "an update that has left is not trained again": "diverges-once" in traits
        and not job.secure,
        "three failures need an approval": job.secure and traits & {"diverges", "fails-evaluation"},
        "so does an aborted round that opens again after the final evaluation": job.private
        and scenario.faults.coordinator_crashes,
    }
    if any(obstacles.values()):
        return None
    return {
        "datasets": {"all": {"minCount": 1, "allow": spec.get("task.disclosure", "aggregate")}},
        "limits": {"rounds": job.rounds},
        "approved": {"parameters": spec["task.parameters"]},
        "reveal": {"metrics": ["loss", "auc", "sharpness", "roc_auc", "f1", "rmse", "unknown"]},
    }


def expand(options):
    """Return the values by path of a job with these options."""
    spec = BASE | options
    if spec.get("workers.sites"):  # the last worker is the organiser's
        indexes = range(max(spec["workers.replicas"] - 1, 1))
        spec["workers.sites"] = [
            {"name": f"site-{i}", "indexes": str(i), "publicKey": public_text(site_key(i))}
            for i in indexes
        ]
    trainers = spec["workers.replicas"]
    spec["workers.replicas"] += spec.get("workers.evaluators", 0)
    if spec.get("strategy.parameters") is True:
        spec["strategy.parameters"] = {"scale": "3"}
    if spec.get("privacy.metrics"):
        spec["privacy.metrics"] = [
            {"name": "loss", "min": -1.0, "max": 9.0},
            {"name": "auc", "max": 1.0},
            {"name": "unknown", "max": 1.0},
        ]
    algorithm, tuned = spec.get("aggregation.algorithm"), spec.pop("aggregation.parameters", False)
    optimizer = OPTIMIZERS.get(spec.get("aggregation.serverOptimizer"), ())
    parameters = {name: _PARAMETERS[name] for name in optimizer} if tuned else {}
    if algorithm == "trimmedmean":  # the defaults need nine updates
        parameters |= (
            {"trim": "0.34"} if trainers > 4 and not tuned else {"trim": "0.34", "group": "1"}
        )
    return spec | {"aggregation.parameters": parameters}


def nest(spec):
    """Turn values by path into the nested mapping of a job file."""
    nested = {}
    for path, value in spec.items():
        *parents, name = path.split(".")
        part = nested
        for parent in parents:
            part = part.setdefault(parent, {})
        part[name] = value
    return nested


def is_accepted(options):
    try:
        spec = Spec.model_validate(nest(expand(options)))
    except ValidationError:
        return False
    # The job would fail at the first one that is refused.
    requests = _STRATEGIES.get(options.get("strategy.entrypoint"), [])
    return not any(str(option) in spec.step_order.refused_requests for option in requests)


def complete(pair):
    """Return accepted options that include a pair and at most one more setting, if necessary with
    what those depend on; or None.
    """
    sizes = (
        [],
        [("workers.replicas", 3)],
        [("workers.replicas", 6)],
        [("evaluation.metric", "loss")],
        _STOPS_ON_TEST_SET,
        _MASKED_TRIO,
    )
    candidates = (
        dict([*size, *more, *pair])
        for size in sizes
        for more in [(), *((setting,) for setting in SETTINGS)]
    )
    return next(filter(is_accepted, candidates), None)


def draw_options(seed, fixed=None):
    """Begin with the ``fixed`` options, or else this seed's pair of settings. Then add random ones,
    unless the job model refuses them.
    """
    generator = random.Random(f"options:{seed}")
    options = dict(fixed or complete(PAIRS[seed % len(PAIRS)]) or {})
    wanted = [
        (path, generator.choice(values))
        for path, values in OPTIONS.items()
        if generator.random() < _CHANCES.get(path, 0.25)
    ]
    generator.shuffle(wanted)
    for path, value in wanted * 2:  # twice, because some depend on others
        if path not in options and is_accepted(options | {path: value}):
            options[path] = value
    return options


def required_updates(spec):
    asked = min(spec.get("quorum.workersPerRound", math.inf), Job(spec).workers)
    return max(spec.get("quorum.minWorkers", 1), math.ceil(spec["quorum.percent"] * asked / 100))


def _draw_restart_in_long_round(generator, job):
    """Kill the coordinator while a client trains for longer than the others need to return."""
    client = generator.randrange(job.clients)
    slow = {(client, number): 40.0 for number in range(1, job.rounds + 1)}
    # The slow client sends 20 heartbeats in each round.
    return Faults(coordinator_crashes={generator.randrange(20 * job.rounds)}, slow=slow)


def _draw_final_kills(generator, workers):
    """Kill workers before they evaluate the final model, afterwards, or within a masked sum."""
    victims = generator.sample(range(workers), min(generator.choice([0, 0, 1, 2]), workers))
    # After 15 s, the coordinator misses a worker before its next process registers.
    return {
        index: (generator.randrange(4), generator.choice([0.7, 16.0, 40.0])) for index in victims
    }


def draw(seed, fixed=None):
    generator = random.Random(f"scenario:{seed}")
    spec = expand(draw_options(seed, fixed))
    job = Job(spec)
    traits = {trait for trait in TRAITS if generator.random() < (_TRAIT_CHANCES.get(trait, 0.5))}
    needed = (
        1 if job.simulated else max(required_updates(spec), job.min_cohort if job.secure else 1)
    )
    if job.per_round <= needed:  # no client can be spared
        traits -= (
            {"empty", "diverges"}
            | ({"oversized"} if job.max_client_samples < 250 else set())
            | (set() if 1_000_000 < job.max_client_samples < math.inf else {"miscounts"})
            | ({"outlier"} if job.max_norm else set())
        )
    if job.private:  # the task would list all its patients
        traits -= {"miscounts"}
    # It would need several batches, or be refused.
    if job.private or job.max_client_samples < 250:
        traits -= {"dominant"}
    if job.simulated and "diverges-once" in traits:  # a simulated client has no second try
        traits ^= {"diverges-once"}
    parameters = {
        "traits": " ".join(sorted(traits)),
        "odd": f"{generator.randrange(job.clients)} of {job.clients}",
    }
    if job.client_private:
        parameters["untrained"] = "constant"
    if job.private or "workers.sites" in spec:
        parameters["secret"] = "seeds"
    faults = Faults()
    if generator.random() < 0.6:
        requests = spec["workers.replicas"] * (3 + job.rounds * (5 if job.secure else 1))
        for kind in (
            faults.lost_requests,
            faults.lost_replies,
            faults.worker_crashes,
            faults.coordinator_crashes,
        ):
            kind.update(
                generator.randrange(requests) for _ in range(generator.choice([0, 0, 1, 2]))
            )
        for _ in range(generator.choice([0, 1, 2])):
            faults.slow[generator.randrange(job.clients), generator.randint(1, job.rounds)] = (
                generator.choice([2.0, 3.0, 12.0])
            )
    if generator.random() < 0.1:  # a client that is always slow
        index = generator.randrange(job.clients)
        faults.slow |= {(index, number): 2.2 for number in range(1, job.rounds + 1)}
    if generator.random() < 0.1:
        faults = _draw_restart_in_long_round(generator, job)
    if job.sites and generator.random() < 0.5:
        site = generator.randrange(job.sites)
        faults.crashes_after_training = {(site, generator.randint(1, job.rounds))}
    if generator.random() < 0.15:
        faults.failures = {
            generator.randrange(spec["workers.replicas"] * job.rounds * (8 if job.secure else 2))
        }
    if not (
        job.private
        or job.client_private
        or spec.keys() & {"evaluation.target", "evaluation.patience"}
    ):
        if generator.random() < 0.2:
            faults.first_rounds = generator.randrange(job.rounds)
        elif spec.get("evaluation.metric") == "loss" and "workers.sites" not in spec:
            # Sites would have to approve it.
            faults.stops_early = is_accepted(draw_options(seed) | STOP_EARLY)
    faults.final_kills = _draw_final_kills(generator, spec["workers.replicas"])
    return Scenario(seed, spec | {"task.parameters": parameters}, faults, is_random=True)
