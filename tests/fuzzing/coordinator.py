"""A coordinator that follows the protocol well enough to get sums, and otherwise mutates, repeats,
reorders and drops what it says.

Each history turns on only a few kinds of misbehavior, but uses them often. That finds long chains
of events sooner than a uniform mix (Groce et al., Swarm Testing, ISSTA 2012).
"""

import hashlib
import json
import os
import random
import tempfile
from collections import defaultdict
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import reduce
from operator import getitem
from pathlib import Path
from unittest.mock import patch

from pydantic import ValidationError

from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.client.transport.errors import TransientError
from fedcore.privacy.secure_aggregation import roster
from fedcore.protocol.auth.keys import public_text
from fedcore.protocol.cohort import SUM_FORMAT, SumCohort
from fedcore.protocol.errors import RpcFaultError
from fedcore.protocol.messages import FaultCode, SumOrder, Welcome
from fedcore.protocol.wire import to_struct
from tests.fuzzing.observations import ENCODING, Observations
from tests.fuzzing.site import Site
from tests.fuzzing.task import make_model
from tests.reference.jobs import site_key

_MEMORY = Path("/dev/shm")
_MODELS = [bytes(WeightsFile.encode(make_model(number)).body) for number in range(3)]
_RATES = {
    "drop": 0.08,
    "repeat": 0.4,
    "interrupt": 0.5,
    "reorder": 0.3,
    "mutate": 0.06,
    "restart": 0.06,
    "lose the session": 0.15,
    "lose the reply": 0.15,
    "reject": 0.4,
    "ask for initial weights": 0.1,
    "leave a member out": 0.5,
    "split the members": 0.7,
    "reuse the model": 0.9,
    "vary the epochs": 0.3,
}
"""How often a kind of misbehavior takes its opportunities, in a history that has it."""
_WELCOME_EXTRAS = {
    "clip_norm": 1e-6,
    "client_sums": {"clients": "0"},
    "compression": "int8",
    "steps": True,
}
_ORDER_EXTRAS = {"counted": 0, "layout_only": True}
_VALUES = {
    bool: [True, False],
    int: [0, 1, 2, 3, 32, 64, -1],
    float: [0.0, 1e-6, 0.5, 3.0, 1000.0],
    str: [
        "",
        "0",
        "1e-6",
        "0" * 64,
        "init",
        "train",
        "evaluate",
        "finish",
        "sum",
        "share",
        "upload",
        "agree",
        "open",
    ],
}


def _paths(node, path=()):
    for key, child in (
        node.items()
        if isinstance(node, dict)
        else enumerate(node)
        if isinstance(node, list)
        else ()
    ):
        yield (*path, key)
        yield from _paths(child, (*path, key))


def draw_mutation(generator, example, extras):
    """Return a function that adds, removes or replaces one member of messages that look like the
    example.
    """
    if extras and generator.random() < 0.3:
        name = generator.choice(sorted(extras))
        return lambda message: message | {name: extras[name]}
    *parents, last = path = generator.choice(list(_paths(example)))
    values = _VALUES.get(type(reduce(getitem, path, example)))
    value = generator.choice(values) if values and generator.random() < 0.85 else None

    def mutate(message):
        message = deepcopy(message)
        with suppress(LookupError):
            if value is None:
                del reduce(getitem, parents, message)[last]
            else:
                reduce(getitem, parents, message)[last] = value
        return message

    return mutate


class FuzzingCoordinator:
    """Plays one history with three to five sites. The first site is the victim."""

    site_class = Site
    entrypoint = "tests.fuzzing.task:SecretTask"

    def __init__(self, seed, folder):
        self.random = generator = random.Random(seed)
        count = generator.choice([3, 3, 4, 4, 4, 5])
        (folder / "roster.json").write_text(
            json.dumps({str(index): public_text(site_key(index)) for index in range(count)})
        )
        members = generator.choice(["all", "quorum", "quorum"])
        options = {
            "entrypoint": self.entrypoint,
            "secure_aggregation": True,
            "members": members,
        }
        self.sites = [self.site_class(index, self, folder, **options) for index in range(count)]
        self.sites[0].habit = generator.choice([*[None, "drifts"] * 9, "outlier", "raises"])
        self.seen = Observations(self.sites)
        self._rates = {
            kind: _RATES[kind] for kind in generator.sample(sorted(_RATES), generator.randint(0, 4))
        }
        masking = {
            "format": SUM_FORMAT,
            "min_epochs": 0.5,
            "max_epochs": 1.0,
            "minimum_cohort": 3,
            "colluding": 1,
        }
        terms = {
            "replicas": count,
            "seed": 0,
            "parameters": {"rate": "0.1"},
            "encoding": ENCODING,
            "min_fraction": 0.5,
            "masking": masking,
        }
        self._welcome = Welcome(
            session="", run_id="run", index=0, heartbeat_seconds=5, **terms
        ).to_wire()
        self._lie = self._draw_lie()
        self._given, self._answers, self._sessions = defaultdict(list), {}, defaultdict(int)
        self._order, self._interrupts = None, False

    def _draw_lie(self):
        """Return the lie that is told again and again: about what, to whom, from which registration
        on, and what it changes.
        """
        generator, about = self.random, self.random.choice(["welcome", "train", None, None])
        example, extras = (
            (self._welcome, _WELCOME_EXTRAS)
            if about == "welcome"
            else (self._task("train", 1, 0), _ORDER_EXTRAS)
        )
        victim, *others = range(len(self.sites))
        told = generator.choice([[victim], others, others, [victim, *others]])
        return (
            about,
            told,
            generator.choice([1, 1, 1, 2, 3]),
            draw_mutation(generator, example, extras),
        )

    def _does(self, kind):
        return kind in self._rates and self.random.random() < self._rates[kind]

    def _spoil(self, site, kind, message, extras=None):
        about, told, first_registration, change = self._lie
        if (
            kind == about
            and site.index in told
            and (kind != "welcome" or self._sessions[site.index] >= first_registration)
        ):
            message = change(message)
        return (
            draw_mutation(self.random, message, extras)(message)
            if message and self._does("mutate")
            else message
        )

    # -- answers to requests -----------------------------------------------------------------------

    def answer(self, site, method, argument):
        """Note what a worker sends, and return or raise the reply."""
        self._note(site, method, argument)
        if self._does("lose the reply"):
            raise TransientError("connection reset")
        if method in {"heartbeat", "submit", "status"} and (
            self._interrupts or self._does("lose the session")
        ):
            self._interrupts = False
            raise RpcFaultError(FaultCode.UNKNOWN_SESSION, "register again")
        match method:
            case "register":
                self._sessions[site.index] += 1
                own = {"session": str(self._sessions[site.index]), "index": site.index}
                return self._spoil(site, "welcome", self._welcome | own, _WELCOME_EXTRAS)
            case "download":
                return _MODELS[self.random.randrange(3) if self._does("mutate") else argument % 3]
            case "heartbeat":
                return self._spoil(site, method, {"superseded": False, "deadline_seconds": 60.0})
            case _:
                return self._spoil(
                    site, method, {"result": "rejected" if self._does("reject") else "accepted"}
                )

    def _note(self, site, method, argument):
        if method == "upload":
            body, argument = argument[0], json.loads(argument[1])
            self.seen.uploads.append((site.index, body, argument.get("sum", {})))
        if method in {"upload", "submit"}:
            answer = self._answers[site.index] = argument.get("sum", {})
            if "shares" in answer:
                order = SumOrder.model_validate(self._order["sum"])
                self.seen.add_shares(self._cohort, site.index, order.counted, answer["shares"])
            argument = argument | {"seconds": 0}
        self.seen.texts.append(json.dumps(argument))

    # -- orders ------------------------------------------------------------------------------------

    def _task(self, kind, number, model):
        base = {"id": f"model-{model}", "version": model, "href": "", "bytes": len(_MODELS[model])}
        work = {"epochs": 1.0, "deadline_seconds": 60.0}
        return {
            "kind": kind,
            "round": number,
            "base": base,
            "work": work,
            "seed": number,
            "evaluate": number > 1,
            "clients": "0",
        }

    def _give(self, site, order):
        self._order = order
        site.give(order)

    def _ask(self, indexes, make_order):
        """Give each of these sites an order, more or less, and return the last ``sum`` that each
        has sent.
        """
        self._answers, indexes = {}, list(indexes)
        if self._does("reorder"):
            self.random.shuffle(indexes)
        for index in indexes:
            site, order, earlier = self.sites[index], make_order(index), self._given[index]
            if self._does("restart"):
                site.kill()
            if self._does("ask for initial weights"):
                self._give(site, {"kind": "init", "round": 0})
            earlier.append(order)
            if not self._does("drop"):
                self._give(site, self._spoil(site, order["kind"], order, _ORDER_EXTRAS))
            answer = self._answers.get(index)
            # An earlier order that looks new, during which the session ends, and this order again.
            if self._does("interrupt"):
                self._interrupts = True
                self._give(site, self.random.choice(earlier) | {"counted": len(earlier)})
                self._give(site, order)
                answer = self._answers.get(index)
            while self._does("repeat"):
                for again in sorted(
                    self.random.sample(range(len(earlier)), min(2, len(earlier))),
                    reverse=self._does("reorder"),
                ):
                    self._give(site, earlier[again])
            if answer and order["kind"] == "sum":
                self._answers[index] = answer
        return self._answers

    def _without_one(self, indexes):
        indexes = sorted(indexes)
        return indexes[1:] if len(indexes) > 3 and self._does("leave a member out") else indexes

    def _play_round(self, number, model):
        def train(_index):
            order = self._task("train", number, model)
            if self._does("vary the epochs"):
                order["work"] |= {"fraction": 0.5, "min_fraction": 0.5}
            return order

        offers = {
            index: answer
            for index, answer in self._ask(range(len(self.sites)), train).items()
            if "offer" in answer
        }
        members = self._without_one(offers)
        try:
            terms = Welcome.model_validate(
                self._lie[3](self._welcome)
                if self._lie[:2] == ("welcome", [*offers])
                else self._welcome
            )
            context = {
                "run": terms.run_id,
                "round": number,
                "base": hashlib.sha256(_MODELS[model]).hexdigest(),
                "terms": terms.signed_terms,
            }
            threshold = (
                len(members)
                if any(offers[index].get("members") for index in members)
                else (len(self.sites) + 1) // 2 + 1
            )
            self._cohort = SumCohort(
                context=context,
                threshold=threshold,
                members=[offers[index]["offer"] for index in members],
            )
        except ValidationError:
            return
        self.seen.cohorts[self._cohort.digest] = self._cohort
        task, cohort = self._task("sum", number, model), to_struct(self._cohort)

        def step(name, **more):
            return task | {"sum": {"step": name, "cohort": cohort, **more}}

        sent = self._ask(members, lambda _: step("share", holders={"train_loss": members}))
        encrypted_shares = {
            to: {
                str(i): one["encrypted_shares"][str(to)]
                for i, one in sent.items()
                if str(to) in one.get("encrypted_shares", ())
            }
            for to in members
        }
        uploaded = [
            index
            for index, answer in self._ask(
                members, lambda to: step("upload", encrypted_shares=encrypted_shares[to])
            ).items()
            if "cohort" in answer
        ]
        for _ in range(1 + self._does("split the members")):
            counted = uploaded if self.random.random() < 0.5 else self._without_one(uploaded)
            counted = (
                self.random.sample(counted, self.random.randint(0, len(counted)))
                if self._does("split the members")
                else counted
            )
            agreed = self._ask(
                members,
                lambda to, c=counted: step(
                    "agree", counted=c, encrypted_shares=encrypted_shares[to]
                ),
            )
            signatures = {
                str(index): answer["signature"]
                for index, answer in agreed.items()
                if "signature" in answer
            }
            self._ask(
                members,
                lambda to, c=counted, s=signatures: step(
                    "open", counted=c, signatures=s, encrypted_shares=encrypted_shares[to]
                ),
            )

    def play(self):
        number = model = 0
        try:
            for _ in range(self.random.choice([1, 2, 2])):
                number += not (number and self._does("repeat"))
                model = model if self._does("reuse the model") else (model + 1) % 3
                self._play_round(number, model)
            # What the broken rounds have revealed may help to decode a later sum.
            if self._rates and not self.seen.shares:
                self._rates = {}
                for site in self.sites:  # each refusal has cost it a start
                    site.starts = 0
                self._play_round(number + 1, model)
        finally:
            for site in self.sites:
                site.kill()
        return self.seen


def _read_roster(path):
    """Parsing it as YAML would take a third of the time."""
    return {int(index): key for index, key in json.loads(path.read_bytes()).items()}


@contextmanager
def fast_folder():
    """Yield a temporary folder for the sites' files, which need not reach a disk."""
    with (
        tempfile.TemporaryDirectory(dir=_MEMORY if _MEMORY.is_dir() else None) as folder,
        patch.object(os, "fsync", lambda _descriptor: None),
        patch.object(os, "fdatasync", lambda _descriptor: None, create=True),
        patch.object(roster, "read_roster", _read_roster),
    ):
        yield Path(folder)
