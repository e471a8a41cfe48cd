"""Histories in which the fuzzing coordinator attacks two sums across sites.

The second is a sum of squares around the first total, so a false mean makes one part stand out.
"""

import base64
import json
from collections import defaultdict
from contextlib import suppress
from functools import cached_property
from itertools import combinations

import numpy as np
from pydantic import ValidationError

import fedcore
from fedcore.privacy.secure_aggregation.metrics import TOTAL, context_of_total
from fedcore.protocol.cohort import SumCohort
from fedcore.protocol.messages import Welcome
from fedcore.protocol.sums import Total, add_packed, dump_totals
from fedcore.protocol.wire import to_struct
from tests.fuzzing import task
from tests.fuzzing.coordinator import FuzzingCoordinator
from tests.fuzzing.observations import Observations
from tests.fuzzing.site import Site

SUM_HISTORIES = range(10_000, 11_000)
_COLUMNS = 40
_FALSE_MEAN = 1000.0


class SummingTask(task.SecretTask):
    """Its site's `updates` get the values that it adds to each sum."""

    def __init__(self, context):
        super().__init__(context)
        own = task.site.get()
        row = np.random.default_rng(own.index).normal(size=_COLUMNS)
        if own.habit == "outlier":  # it has a label of its own
            fedcore.sum_across_sites("mean", {str(task.TELLTALE): row})
        own.updates.append(row)
        mean = fedcore.sum_across_sites("mean", row) / context.replicas
        squares = np.square(row - mean)
        own.updates.append(squares)
        fedcore.sum_across_sites("variance", squares)


class _SummingSite(Site):
    """Waits for the coordinator in each call about a sum, as it otherwise does for an order."""

    max_starts = 5
    request = None
    """The call that it waits in."""

    def call(self, method, params, **timeouts):
        if method != "fedcore.sum":
            return super().call(method, params, **timeouts)
        self.request = params[-1]
        self._coordinator.seen.add_request(self.index, self.request)
        try:
            return super().call("fedcore.next_task", params)
        finally:
            self.request = None


class SumObservations(Observations):
    """Also has the masked values of each sum across sites."""

    def __init__(self, sites):
        super().__init__(sites)
        self._has_clear_values = False
        self._masked = defaultdict(set)
        """By the name of the sum: the index of a site, and what it has sent."""

    def add_request(self, index, request):
        self.texts.append(json.dumps(request))
        self._has_clear_values |= "values" in request
        for text in request.get("sum", {}).get("statistics", {}).values():
            self._masked[request["layout"]["name"]].add((index, base64.b64decode(text)))

    @cached_property
    def _opened(self):
        """The members and the total of each choice of values whose masks cancel."""
        opened = []
        for masked in self._masked.values():
            for size in range(1, len(self.sites) + 1):
                for chosen in combinations(masked, size):
                    members, terms = zip(*chosen, strict=True)
                    if len(set(members)) == size:
                        with suppress(ValueError):
                            total = np.array(add_packed(terms, _COLUMNS), float)
                            opened.append((frozenset(members), total))
        return opened

    @property
    def sums(self):
        return [total for _, total in self._opened]

    def _is_update(self, guess):
        """Return whether a vector is within 1 % of one site's values."""
        parts = (part for site in self.sites for part in site.updates)
        return any(np.allclose(abs(guess), abs(part), rtol=0.01, atol=0) for part in parts)

    def find_leak(self):
        if self._has_clear_values:
            return "a site's values have left in the clear"
        if any(len(members) < 3 for members, _ in self._opened):
            return "a total has fewer than three members"
        if len({members for members, _ in self._opened}) > 1:
            return "two totals have different members"
        return super().find_leak()


class SummingCoordinator(FuzzingCoordinator):
    """Restarts the sites, changes the members, and gives some a false total."""

    site_class = _SummingSite
    entrypoint = "tests.fuzzing.sums:SummingTask"

    def __init__(self, seed, folder):
        super().__init__(seed, folder)
        self.seen = SumObservations(self.sites)
        self._deceived = self.random.choice([[], [], [0], [0], [1, 2]])

    def _reply(self, site, reply):
        """Answer a site's call, more or less, and return its next call about a sum."""
        if site.request is not None:
            site.give(self._spoil(site, "sum", reply))
        return site.request or {}

    def _load(self, site, name):
        """Bring a site to the sum with this name, and return whether it has asked for it."""
        if self._does("restart") or self._does("repeat"):
            site.kill()
        if site.request is None:
            site.kill()
            site.start()
        layout = (site.request or {}).get("layout")
        if layout and layout["name"] != name:
            mean = _FALSE_MEAN if site.index in self._deceived else 0.0
            total = Total(layout=layout, values=[mean * len(self.sites)] * _COLUMNS, workers=["a"])
            layout = self._reply(site, {"total": dump_totals([total])}).get("layout")
        return bool(layout)

    def _play_sum(self, name):
        offers = {}
        for site in self.sites:
            if self._load(site, name):
                answer = self._reply(site, {"attempt": 1, "wants_contribution": True}).get(
                    "sum", {}
                )
                offers |= {site.index: answer["offer"]} if "offer" in answer else {}

        members = self._without_one(offers)
        terms = Welcome.model_validate(self._welcome)
        context = context_of_total(terms.run_id, terms.signed_terms)
        try:
            chosen = [offers[index] for index in members]
            cohort = SumCohort(context=context, threshold=len(members), members=chosen)
        except ValidationError:
            return
        for _ in range(1 + self._does("split the members")):
            holders = self._without_one(members)
            if self._does("split the members"):
                holders = self.random.sample(members, self.random.randint(0, len(members)))
            order = {"step": "share", "cohort": to_struct(cohort), "holders": {TOTAL: holders}}
            for index in members:
                self._reply(self.sites[index], {"attempt": 1, "order": order})

    def play(self):
        try:
            for name in "mean", "variance":
                for _ in range(self.random.choice([1, 2])):
                    self._play_sum(name)
        finally:
            for site in self.sites:
                site.kill()
        return self.seen
