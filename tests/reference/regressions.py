"""Random jobs that once differed from the reference.

They are written out, because a seed draws another job when the options change.
"""

from tests.reference.jobs import Faults, Scenario, expand

_SITES = {"workers.sites": expand({"workers.sites": True})["workers.sites"]}
_DOMINANT = {"task.parameters": {"traits": "dominant", "odd": ""}}
REGRESSIONS = [
    Scenario(
        272,
        {
            "workload.policy": "balanced",
            "rounds": 1,
            "workers.replicas": 4,
            "quorum.percent": 50,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "quorum.workersPerRound": 3,
            "transport.compression": True,
            "workers.maxSamples": 2000000,
            "evaluation.baselines": True,
            "workload.minEpochs": 0.4,
            "workload.epochs": 2.0,
            "aggregation.clipNorm": 0.4,
            "aggregation.serverOptimizer": "fedavgm",
            "coordinator.checkpoint.keep": 2,
            "evaluation.metric": "loss",
            "security.secureAggregation.colluding": 2,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers dtypes empty fails-evaluation fewer-samples mutating-evaluate "
                    "outlier personal"
                ),
                "odd": "0 of 4",
            },
        },
        Faults(
            lost_requests={14}, coordinator_crashes={10, 11}, slow={(0, 1): 2.2}, stops_early=True
        ),
        is_random=True,
    ),
    Scenario(
        1405,
        {
            "workload.policy": "balanced",
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "task.initialWeights": "start.safetensors",
            "security.secureAggregation.minimumCohort": 4,
            "transport.exactBytes": 400,
            "strategy.entrypoint": "tests.reference.strategies:Scheduled",
            "workers.maxSamples": 200,
            "security.secureAggregation.colluding": 0,
            "workload.epochs": 2.0,
            "aggregation.clipNorm": 0.4,
            "security.secureAggregation.mode": "required",
            "evaluation.everyRounds": 0,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers diverges-once dtypes fails-evaluation fewer-samples nan-metric "
                    "no-validation outlier statistics"
                ),
                "odd": "1 of 4",
                "secret": "seeds",
            },
        }
        | _SITES,
        Faults(),
        is_random=True,
    ),
    Scenario(
        1524,
        {
            "workload.policy": "fixed",
            "rounds": 1,
            "workers.replicas": 4,
            "quorum.percent": 75,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "quorum.graceSeconds": 0,
            "strategy.entrypoint": "tests.reference.strategies:Drifting",
            "coordinator.checkpoint.url": "s3://bucket/run",
            "transport.exactBytes": 400,
            "security.secureAggregation.minimumCohort": 4,
            "strategy.parameters": {"scale": "3"},
            "workload.epochs": 2.0,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers fewer-samples mutating-evaluate no-validation oversized personal"
                ),
                "odd": "0 of 4",
                "secret": "seeds",
            },
        }
        | _SITES,
        Faults(worker_crashes={27, 15}, coordinator_crashes={29}, slow={(1, 1): 2.0}),
        is_random=True,
    ),
    Scenario(
        1637,
        {
            "workload.policy": "fixed",
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "seed": 2147483647,
            "workers.maxSamples": 2000000,
            "evaluation.metric": "auc",
            "quorum.graceSeconds": 0,
            "evaluation.baselines": True,
            "transport.compression": True,
            "simulation.clients": 9,
            "evaluation.patience": 1,
            "evaluation.mode": "min",
            "evaluation.minDelta": 3.0,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers fewer-samples mutating-evaluate nan-metric no-validation statistics"
                ),
                "odd": "5 of 9",
            },
        },
        Faults(lost_requests={9}, coordinator_crashes={0, 19}, slow={(3, 2): 2.0}),
        is_random=True,
    ),
    Scenario(
        1794,
        {
            "workload.policy": "fixed",
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "workers.maxSamples": 2000000,
            "aggregation.clipNorm": 0.4,
            "quorum.graceSeconds": 0,
            "coordinator.checkpoint.keep": 2,
            "seed": 2147483647,
            "security.secureAggregation.colluding": 0,
            "evaluation.everyRounds": 2,
            "aggregation.maxNorm": 8.0,
            "coordinator.checkpoint.url": "s3://bucket/run",
            "workload.epochs": 0.5,
            "privacy.epsilon": 0.5,
            "aggregation.serverOptimizer": "fedadam",
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": "dtypes fewer-samples mutating-evaluate statistics",
                "odd": "1 of 4",
                "secret": "seeds",
            },
        }
        | _SITES,
        Faults(slow={(1, 1): 2.2, (1, 2): 2.2, (1, 3): 2.2}),
        is_random=True,
    ),
    Scenario(
        2435,
        {
            "workload.policy": "balanced",
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "coordinator.checkpoint.url": "s3://bucket/run",
            "transport.exactBytes": 0,
            "security.secureAggregation.colluding": 0,
            "evaluation.baselines": True,
            "coordinator.checkpoint.keep": 2,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers diverges-once dtypes fewer-samples mutating-evaluate nan-metric "
                    "outlier"
                ),
                "odd": "3 of 4",
                "secret": "seeds",
            },
        }
        | _SITES,
        Faults(),
        is_random=True,
    ),
    Scenario(
        2555,
        {
            "workload.policy": "balanced",
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 75,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "aggregation.maxNorm": 8.0,
            "transport.exactBytes": 0,
            "coordinator.checkpoint.url": "s3://bucket/run",
            "evaluation.baselines": True,
            "quorum.graceSeconds": 0,
            "evaluation.everyRounds": 2,
            "security.secureAggregation.minimumCohort": 4,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers diverges-once fails-evaluation fewer-samples global-random "
                    "no-validation personal statistics"
                ),
                "odd": "2 of 4",
                "secret": "seeds",
            },
        }
        | _SITES,
        Faults(),
        is_random=True,
    ),
    Scenario(
        3900,
        {
            "rounds": 3,
            "workers.replicas": 5,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "evaluation.metric": "loss",
            "workers.evaluators": 1,
            "evaluation.target": 25.0,
            "evaluation.mode": "max",
            "workload.policy": "balanced",
            "workers.maxSamples": 2000000,
            **_SITES,
            "evaluation.patience": 1,
            "aggregation.serverOptimizer": "fedadagrad",
            "task.initialWeights": "start.safetensors",
            "aggregation.parameters": {"learningRate": "0.3", "beta1": "0.6", "tau": "0.1"},
            "task.parameters": {
                "traits": (
                    "diverges-once dtypes fails-evaluation global-random no-validation statistics"
                ),
                "odd": "3 of 4",
                "secret": "seeds",
            },
        },
        Faults(failures={31}),
        is_random=True,
    ),
    Scenario(
        5050,
        {
            "workload.policy": "balanced",
            "rounds": 3,
            "workers.replicas": 5,
            "quorum.percent": 75,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "quorum.workersPerRound": 3,
            "transport.compression": True,
            "security.secureAggregation.mode": "off",
            "aggregation.maxNorm": 8.0,
            "workers.evaluators": 1,
            "aggregation.serverOptimizer": "fedyogi",
            "evaluation.everyRounds": 0,
            "workload.epochs": 2.0,
            "evaluation.metric": "auc",
            "aggregation.parameters": {
                "learningRate": "0.3",
                "beta1": "0.6",
                "beta2": "0.7",
                "tau": "0.1",
            },
            "task.parameters": {
                "traits": (
                    "diverges-once fails-evaluation fewer-samples mutating-evaluate statistics"
                ),
                "odd": "0 of 4",
            },
        },
        Faults(lost_requests={20}, lost_replies={18, 5}, slow={(0, 1): 12.0}),
        is_random=True,
    ),
    Scenario(
        5388,
        {
            "workload.policy": "balanced",
            "rounds": 3,
            "workers.replicas": 6,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "workers.sites": expand({"workers.sites": True, "workers.replicas": 6})[
                "workers.sites"
            ],
            "evaluation.metric": "loss",
            "aggregation.maxNorm": 8.0,
            "transport.compression": True,
            "quorum.graceSeconds": 0,
            "evaluation.baselines": True,
            "coordinator.checkpoint.url": "s3://bucket/run",
            "evaluation.patience": 2,
            "evaluation.minDelta": 3.0,
            "aggregation.algorithm": "fedavg",
            "quorum.workersPerRound": 3,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers dtypes fails-evaluation fewer-samples global-random "
                    "mutating-evaluate nan-metric no-validation statistics"
                ),
                "odd": "3 of 6",
                "secret": "seeds",
            },
        },
        Faults(),
        is_random=True,
    ),
    Scenario(
        8372,
        expand({"workers.sites": True, "workers.replicas": 2, "workers.evaluators": 2})
        | {
            "privacy.epsilon": 0.5,
            "privacy.revealMetrics": True,
            "privacy.unit": "client",
            "security.secureAggregation.mode": "off",
            "task.parameters": {
                "traits": "buffers",
                "odd": "",
                "secret": "seeds",
                "untrained": "constant",
            },
        },
        Faults(),
    ),
]
SPENT_BUDGETS_IN_A_TRIMMED_MEAN = Scenario(
    675,
    {
        "rounds": 5,
        "workers.replicas": 4,
        "quorum.percent": 50,
        "task.entrypoint": "tests.reference.task:AwkwardTask",
        "privacy.epsilon": 0.5,
        "privacy.metrics": [
            {"name": "loss", "min": -1.0, "max": 9.0},
            {"name": "auc", "max": 1.0},
            {"name": "unknown", "max": 1.0},
        ],
        "simulation.clients": 6,
        "workload.minEpochs": 0.4,
        "quorum.graceSeconds": 10,
        "transport.compression": True,
        "quorum.minWorkers": 2,
        "privacy.clip": 0.3,
        "workload.policy": "fixed",
        "simulation.clientsPerRound": 4,
        "evaluation.metric": "auc",
        "privacy.unit": "patient",
        "aggregation.algorithm": "trimmedmean",
        "aggregation.clipNorm": 0.4,
        "aggregation.parameters": {"trim": "0.34", "group": "1"},
        "task.parameters": {
            "traits": "global-random mutating-evaluate nan-metric no-validation outlier",
            "odd": "4 of 6",
            "secret": "seeds",
        },
    },
    Faults(worker_crashes={12}, coordinator_crashes={22, 7}, slow={(2, 1): 3.0}, failures={14}),
    is_random=True,
)
REVEALING = [
    Scenario(
        0,
        {
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 75,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "workload.policy": "balanced",
            "security.secureAggregation.minimumCohort": 4,
            "seed": 2147483647,
            "workers.evaluators": 2,
            "aggregation.clipNorm": 0.4,
            "task.initialWeights": "start.safetensors",
            "security.secureAggregation.colluding": 2,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers dtypes fails-evaluation fewer-samples global-random nan-metric "
                    "outlier statistics"
                ),
                "odd": "1 of 2",
            },
        },
        Faults(
            lost_requests={9, 3},
            worker_crashes={10, 14},
            slow={(0, 2): 2.0, (1, 2): 12.0},
            failures={23},
        ),
        is_random=True,
    ),
    Scenario(
        1,
        {
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 75,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "evaluation.metric": "loss",
            "evaluation.patience": 1,
            "strategy.entrypoint": "tests.reference.strategies:Maximum",
            "evaluation.minDelta": 3.0,
            "quorum.minWorkers": 2,
            "workload.minEpochs": 0.4,
            "security.secureAggregation.minimumCohort": 4,
            "seed": 2147483647,
            "evaluation.mode": "max",
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "diverges fails-evaluation global-random mutating-evaluate outlier statistics"
                ),
                "odd": "1 of 4",
            },
        },
        Faults(worker_crashes={13}, slow={(2, 3): 2.0}),
        is_random=True,
    ),
    Scenario(
        5,
        {
            "rounds": 5,
            "workers.replicas": 4,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "privacy.epsilon": 0.5,
            "strategy.entrypoint": "fedcore.strategy:FedAvg",
            "privacy.unit": "patient",
            "transport.compression": True,
            "privacy.metrics": [
                {"name": "loss", "min": -1.0, "max": 9.0},
                {"name": "auc", "max": 1.0},
                {"name": "unknown", "max": 1.0},
            ],
            "privacy.clip": 0.3,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": (
                    "buffers diverges-once dtypes fewer-samples mutating-evaluate "
                    "no-validation personal"
                ),
                "odd": "3 of 4",
                "secret": "seeds",
            },
        },
        Faults(lost_requests={27, 4}, slow={(3, 2): 3.0}),
        is_random=True,
    ),
    Scenario(
        32,
        {
            "rounds": 3,
            "workers.replicas": 4,
            "quorum.percent": 75,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "evaluation.metric": "loss",
            "simulation.clients": 6,
            "evaluation.mode": "max",
            "evaluation.everyRounds": 0,
            "transport.compression": True,
            "simulation.clientsPerRound": 4,
            "aggregation.serverOptimizer": "fedadam",
            "workers.evaluators": 2,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": "no-validation outlier personal statistics",
                "odd": "0 of 6",
            },
        },
        Faults(lost_requests={2, 5}, slow={(3, 2): 2.0, (1, 2): 2.0}),
        is_random=True,
    ),
    Scenario(
        127,
        {
            "rounds": 3,
            "workers.replicas": 5,
            "quorum.percent": 100,
            "task.entrypoint": "tests.reference.task:AwkwardTask",
            "workers.maxSamples": 200,
            "simulation.clients": 9,
            "strategy.entrypoint": "tests.reference.strategies:Drifting",
            "seed": 1,
            "coordinator.checkpoint.keep": 2,
            "privacy.epsilon": 0.5,
            "aggregation.parameters": {},
            "task.parameters": {
                "traits": "dtypes empty fewer-samples global-random mutating-evaluate personal",
                "odd": "0 of 9",
                "secret": "seeds",
            },
        },
        Faults(
            lost_requests={25},
            lost_replies={1, 6},
            coordinator_crashes={2, 22},
            slow={(6, 2): 2.0},
            failures={4},
        ),
        is_random=True,
    ),
    Scenario(
        9,
        expand({"workers.sites": True, "aggregation.weighting": "equal"}) | _DOMINANT,
        Faults(crashes_after_training={(1, 2)}),
    ),
    Scenario(
        14,
        expand({"workers.replicas": 2, "quorum.percent": 50, "rounds": 1}) | _DOMINANT,
        Faults(coordinator_crashes={12}, slow={(1, 1): 40.0}),
    ),
    Scenario(
        2,
        expand({"workers.replicas": 2, "rounds": 1}) | _DOMINANT,
        Faults(final_kills={1: (0, 40.0)}),
    ),
    Scenario(
        22,
        expand({"security.secureAggregation.mode": "required", "rounds": 1}) | _DOMINANT,
        Faults(final_kills={0: (1, 0.7)}),
    ),
]
"""Together, these jobs reveal every bug in mutations.py. ``make test`` runs them."""
