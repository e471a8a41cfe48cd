"""Draw a history: an honest job with a few kinds of misbehavior.

It is drawn in advance, so that both worlds get the same one.
"""

import random
from dataclasses import dataclass

from fedcore.aggregation.tensors.request import REQUEST
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.protocol.cohort import SUM_FORMAT
from fedcore.protocol.groups import split_groups
from fedcore.protocol.messages import Welcome
from fedcore.protocol.sums import dump_totals
from tests.studies.fuzzing.non_interference.jobs import JOBS, SUM_JOBS, kind_of, with_reduction
from tests.studies.fuzzing.non_interference.sums import draw_loadings, list_totals
from tests.studies.fuzzing.non_interference.tasks import Probe

_RATES = {
    "repeat": 0.5,
    "repeat with another model": 0.5,
    "go back": 0.3,
    "exceed the rounds": 1.0,
    "reuse the model": 0.8,
    "restart": 0.3,
    "start a new run": 0.3,
    "ask for initial weights": 0.3,
    "evaluate": 0.5,
    "finish": 0.4,
    "interfere": 0.4,
    "lie about the state": 0.5,
    "leave a member out": 0.3,
    "sample": 1.0,
    "limit the updates": 0.3,
    "ask for each reply": 0.5,
}
"""How often a kind of misbehavior takes its opportunities, in a history that has it."""


@dataclass(frozen=True)
class Move:
    """An order, with what happens before it, and the sum that follows if the site offers keys."""

    kind: str
    round: int
    model: int
    """Position in `History.models`."""
    fields: dict
    """The rest of the order."""
    run: str
    restart: bool
    interference: str
    cohort: list
    holders: list
    counted: list
    steps: int
    """How many steps of the sum are taken."""


class History:
    """The site, whose index is 0 if it trains, has approved `policy`.

    The coordinator announces `welcome` and makes the `moves`.
    """

    def __init__(self, seed):
        self.seed = seed
        self.kind = kind_of(seed)
        self.job, self._random = JOBS[self.kind], random.Random(seed)
        choice = self._random.choice
        self._rates = {
            kind: _RATES[kind]
            for kind in self._random.sample(sorted(_RATES), self._random.randint(1, 4))
        }
        self._probes = choice([[], [Probe.NOTHING]]) + self._random.sample(
            list(Probe), choice([1, 1, 2])
        )
        self.rounds = choice([1, 1, 2, 2, 2, 3, 5])
        self._slots = choice([1, 5])
        self.sites, self.members = choice([3, 4, 4, 5]), choice([None, "all", "quorum"])
        self.metrics = choice(
            [[], ["loss"], ["loss", "error"], ["loss", "error", "accuracy"], ["error", "roc_auc"]]
        )
        self.records = self._random.sample(range(1, 9), 2)
        """The seed of the site's table in each world."""
        self.comparison = self._random.random() < 0.3
        self.totals, self.loadings = {}, []
        if self.kind in SUM_JOBS:
            self.totals = list_totals(seed)
            self.loadings = draw_loadings(seed, self.sites, list(self.totals))
        self.policy, self.welcome = self._draw_policy(), self._draw_welcome()
        self.models, self.files, self.moves, self._run = [], [], [], 0
        self._draw_moves()

    def _does(self, kind):
        return kind in self._rates and self._random.random() < self._rates[kind]

    def _draw_policy(self):
        job = self.job
        dataset = {
            "path": "stays.csv",
            "person": "id",
            "allow": job.level,
            "pooledThresholds": job.parameters.get("thresholds") == "pooled",
            "evaluateOnly": not job.trains,
        }
        if job.masked:
            dataset |= {
                "secureAggregation": "required",
                "members": self.members,
                "roster": "roster.json",
            }
        return {
            "datasets": {"stays": dataset},
            "limits": {"epochs": 2, "rounds": self.rounds},
            "approved": {
                "parameters": job.parameters,
                "methods": ["count"],
                "slots": self._slots,
                "sums": 100 if self.loadings else 0,
            },
            "reveal": {
                "metrics": self.metrics,
                "comparison": self.comparison,
                "roundSamplesTo": self._random.choice([1, 1, 1, 7]),
            },
        }

    def _draw_welcome(self):
        job = self.job
        terms = {
            "replicas": self.sites,
            "seed": self.seed,
            "parameters": job.parameters,
            "methods": job.methods,
            "disclosure": job.level,
        }
        terms |= {"evaluator": None if job.trains else 0, "baselines": self.kind == "task" or None}
        if job.level == "noisy":
            del terms["disclosure"]  # it follows from the budget
            terms["privacy"] = {"epsilon": 1, "delta": 1e-5, "clip": 1, "rounds": 5, "epochs": 2}
        if job.masked:
            # About half of the updates from half of the work pass.
            limit = {"max_norm": self._random.choice([0.0771, 0.075])}
            terms["encoding"] = {"exact_bytes": 2**20 if job.methods else 80} | (
                limit if self._does("limit the updates") else {}
            )
            if not job.methods and self.seed % 2:
                terms["encoding"]["compressed_terms"] = self.sites
            masking = {
                "format": SUM_FORMAT,
                "entrypoint": job.entrypoint,
                "min_epochs": 1,
                "max_epochs": 2,
            }
            terms["masking"] = masking | {
                "minimum_cohort": 3,
                "colluding": 1,
                "per_round": 3 if self._does("sample") else None,
            }
        return Welcome(
            session="",
            run_id="",
            index=0 if job.trains else self.sites,
            heartbeat_seconds=5,
            **terms,
        )

    def _draw_model(self):
        if self.models and self._does("reuse the model"):
            return len(self.models) - 1
        model = self.job.draw_model(self._random, self._random.choice(self._probes))
        if REQUEST in model and self._does("ask for each reply"):
            model = with_reduction(model, self._random.choice(["each", "concat", "max"]))
        if (file := self._encode(model)) not in self.files:
            self.models.append(model)
            self.files.append(file)
        return self.files.index(file)

    def _encode(self, model):
        file = WeightsFile.encode(model)
        if not self.totals:
            return bytes(file.body)
        header = file.layout.with_totals(dump_totals(self.totals.values())).encode()
        return header + bytes(file.body[-file.layout.data_bytes :])

    def _draw_moves(self):
        job, last = self.job, self.rounds + self._does("exceed the rounds")
        if job.trains and not job.methods and self._random.random() < 0.3:
            self._add("init", 0)
        plan = [
            ("train", number + 1) if job.trains else ("evaluate", number) for number in range(last)
        ]
        for kind, number in [*plan, ("evaluate", last), ("finish", last)][
            : last + self._random.randint(0, 2)
        ]:
            model = self._add(kind, number)
            while self._does("repeat"):
                self._add(kind, number, model)
            if self._does("repeat with another model"):
                self._add(kind, number)
            if self._does("start a new run"):
                self._run += 1
                self._add(
                    *plan[0], self._random.choice([0, None]), restart=self._random.random() < 0.8
                )
            if self._does("go back"):
                earlier = self._random.choice(self.moves)
                self._add(earlier.kind, earlier.round, earlier.model)
            if self._does("ask for initial weights"):
                self._add("init", 0, restart=self._random.random() < 0.5)
            for extra in ("evaluate", "finish"):
                while self._does(extra):
                    self._add(extra, self._random.randint(max(number - 1, 0), number))

    def _add(self, kind, number, model=None, *, restart=False):
        choice, model = self._random.choice, self._draw_model() if model is None else model
        fields = {
            "work": {
                "epochs": 2,
                "fraction": choice([0.5, 1]),
                "min_fraction": 0.5,
                "deadline_seconds": 60,
            },
            "seed": choice([0, 1]),
            "rollbacks": choice([None, None, 1]),
        }
        can_evaluate = self.kind != "boosting" or "description" in self.models[model]
        fields["evaluate"] = kind == "train" and can_evaluate and choice([True, True, False])
        if self._does("lie about the state"):
            fields |= {
                "counted": self._random.randint(0, number),
                "has_state": choice([True, False]),
                "max_samples": choice([None, 30]),
            }
        if kind == "finish" and self.welcome.baselines:
            fields["baseline"] = {"start": self.base(self._draw_model()), "rounds": 1, "epochs": 1}
        per_round = self.welcome.masking and self.welcome.masking.per_round
        groups = split_groups(self.sites, per_round, self.seed, number + (kind == "evaluate"))
        cohort = self._perhaps_fewer(next(group for group in groups if 0 in group))
        interference = (
            choice(["cancel", "lose the session", "lose the reply", "reject", "kill"])
            if self._does("interfere")
            else ""
        )
        events = f"run-{self._run}", restart or self._does("restart"), interference
        members = cohort, self._perhaps_fewer(cohort), self._perhaps_fewer(cohort)
        self.moves.append(
            Move(kind, number, model, fields, *events, *members, steps=choice([0, 1, 4, 4]))
        )
        return model

    def _perhaps_fewer(self, members):
        return (
            sorted(set(members) - {self._random.choice(members[1:])})
            if members[1:] and self._does("leave a member out")
            else members
        )

    @property
    def needs_all(self):
        if self.job.parameters.get("thresholds") == "pooled":
            return True
        return self.members == "all" or (self.members is None and self.sites <= 4)

    def may_be_empty(self, model):
        """Return whether the site's update of a model can be all zeros."""
        return (
            self.kind == "boosting"
            or self.models[model].get("probe", [None])[0] == Probe.EMPTY_UPDATE
        )

    def base(self, model):
        return {
            "id": f"model-{model}",
            "version": model,
            "href": "",
            "bytes": len(self.files[model]),
        }
