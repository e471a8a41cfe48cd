"""The server's side of boosting: agree on categories and bins, then grow the trees level
by level.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore._util.text import count as pluralize
from fedcore.analyses.boosting import bins
from fedcore.analyses.boosting.export import to_xgboost
from fedcore.analyses.boosting.options import BoostingOptions
from fedcore.analyses.boosting.split_candidates import SplitFinder
from fedcore.analyses.boosting.task import summary_reply
from fedcore.analyses.boosting.trees import join_nodes, new_nodes
from fedcore.analyses.categories import SALTS, decode_categories, table_shape
from fedcore.analyses.tables.categories import sort_categories
from fedcore.analyses.tables.encoding import DESCRIPTION, ModelDescription
from fedcore.strategy import Done, Replies, Request, Strategy, StrategyContext, StrategyError
from fedcore.tasks.errors import InvalidParameterError
from fedcore.tasks.parameters import Parameters

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights

_State: TypeAlias = dict[str, Any]
"""``method`` names the next request. The other entries are added as they become known."""

SETUP_ROUNDS = 1 + SALTS + len(bins.STEPS)
"""Maximum number of rounds before the first tree."""
_MIN_GAIN = 1e-6
# It is the same in all rounds, but the strategy is created for each.
_split_finder = lru_cache(maxsize=1)(SplitFinder)


class Boosting(Strategy):
    """Gradient-boosted trees, with a round for each level.

    It needs only sums, and all sites in every round.

    Its task is `BoostingTask`. It writes ``model.json`` for XGBoost. docs/reference/analyses.md
    lists the parameters of both.

    Parameters
    ----------
    context : StrategyContext
        Its ``parameters`` are ``trees``, ``learningRate``, ``lambda``, ``gamma`` and
        ``minChildWeight``.

    Raises
    ------
    StrategyError
        One of these is invalid, or there is an unknown one.

    References
    ----------
    Chen and Guestrin, XGBoost: A Scalable Tree Boosting System, KDD 2016, arXiv:1603.02754.
    """

    def __init__(self, context: StrategyContext) -> None:
        super().__init__(context)
        self._options = BoostingOptions.parse(context.task_parameters)
        parameters = Parameters(context.parameters)
        try:
            self._trees = parameters.integer("trees", 100, at_least=1)
            self._rate = parameters.number("learningRate", 0.3, above=0)
            self._l2 = parameters.number("lambda", 1.0, at_least=0)
            self._gamma = parameters.number("gamma", 0.0, at_least=0)
            self._min_child_weight = parameters.number("minChildWeight", 1.0, at_least=0)
            parameters.finish()
        except InvalidParameterError as error:
            message = f"spec.strategy.parameters.{error.name}: {error.explanation}"
            raise StrategyError(message) from None
        if self._rate > 1:
            raise StrategyError("spec.strategy.parameters.learningRate must not be greater than 1")

    def start(self, weights: Weights) -> _State:
        """Check that the job has enough rounds, and no initial weights of any shape or dtype."""
        if weights:
            raise StrategyError("boosting cannot start from a model; remove task.initialWeights")
        if self.context.rounds < (needed := SETUP_ROUNDS + self._trees * self._options.max_depth):
            raise StrategyError(
                f"{pluralize(self._trees, 'tree')} of depth {self._options.max_depth} "
                f"may need {pluralize(needed, 'round')}; raise spec.rounds"
            )
        return {"method": "summarize"}

    def request(self, state: _State, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask for the sums that the next step needs."""
        method = state["method"]
        if method == "summarize":
            return Request(method, reply=summary_reply(self._options), reduce="sum")
        if method == "count_categories":
            config = state["table"]
            table = np.zeros(table_shape(config["categories"], config["words"]), np.int64)
            return Request(method, config=config, reply={"table": table}, reduce="sum")
        if method == "count_values":
            cells = [grid["open"] for grid in state["grids"]]
            extra = {"cells": np.concatenate(cells), "sizes": np.array([len(one) for one in cells])}
            counts = np.zeros((len(extra["cells"]), bins.STEPS[state["step"]][1]), np.int64)
            return Request(
                method,
                extra=extra,
                config={"step": state["step"]},
                reply={"counts": counts},
                reduce="sum",
            )
        extra = state["growing"] | {
            "nodes": state["asked"],
            "edges": state["edges"],
            "units": state["units"],
        }
        reply = {
            "histograms": np.zeros(
                (len(state["asked"]), _widths(state["edges"]).sum(), 2), np.int64
            )
        }
        has_new_tree = state["depth"] == 0 and len(state["model"]["ends"]) > 0
        return Request(
            method, state["model"], extra=extra, reply=reply, reduce="sum", evaluate=has_new_tree
        )

    def update(self, state: _State, replies: Replies) -> _State | Done:
        """Take the sums into account."""
        if state["method"] == "summarize":
            return self._read_summary(state, replies)
        if state["method"] == "count_categories":
            return self._read_categories(state, replies["table"])
        if state["method"] == "count_values":
            return self._refine_bins(state, replies["counts"])
        return self._grow(state, replies["histograms"])

    # Before the first tree

    def _read_summary(self, state: _State, replies: Replies) -> _State:
        checksum, square = replies["checksum"].tolist()
        if replies.count > 1 and replies.count * square == checksum**2:
            raise StrategyError(
                "all sites have the same rows; give each its own table, as in table: "
                "site-{index}.csv"
            )
        state |= {
            "rows": int(replies["rows"][0]),
            "target": replies["target"].tolist(),
            "categories": {},
        }
        if not self._options.named:
            return self._begin_bins(state)
        # A category counts once for each site that has it, so these are upper bounds.
        state["distinct"] = replies["categories"][:-1].tolist()
        size = sum(min(count, self._options.max_bins) for count in state["distinct"])
        words = int(np.flatnonzero(replies["words"]).max(initial=0))
        return state | {
            "method": "count_categories",
            "table": {"categories": size, "words": words, "salt": 0},
        }

    def _read_categories(self, state: _State, table: NDArray[np.int64]) -> _State:
        options, found = self._options, decode_categories(table, state["table"]["salt"])
        if found is None and state["table"]["salt"] + 1 < SALTS:
            state["table"]["salt"] += 1
            return state
        if found is not None:
            state["distinct"] = [
                sum(column == position for column, _ in found)
                for position in range(len(options.named))
            ]
        if crowded := [
            repr(name)
            for name, count in zip(options.named, state["distinct"], strict=True)
            if count > options.max_bins
        ]:
            limit = f"more categories than maxBins ({options.max_bins})"
            raise StrategyError(
                f"the sites together have {limit} in {' or '.join(crowded)}; merge some, or raise "
                "maxBins"
            )
        if found is None:
            raise StrategyError(
                "the sites' categories cannot be decoded; check that all sites run the same "
                "version of FedCore"
            )
        for position, column in enumerate(options.named):
            names = sort_categories(name for own, name in found if own == position)
            if not names:
                raise StrategyError(
                    f"column {column!r} has no value at any site; remove it from categorical and "
                    "features"
                )
            state["categories"][column] = names
        if options.objective != "regression":
            classes = state["categories"][options.target]
            if len(classes) < 2 or (options.objective == "binary" and len(classes) > 2):
                advice = (
                    "a classifier needs two"
                    if len(classes) < 2
                    else "check its spellings, or use the objective multiclass"
                )
                raise StrategyError(
                    f"the classes of {options.target!r} are {', '.join(map(repr, classes[:10]))}; "
                    f"{advice}"
                )
            state["target"] = [found[len(options.named) - 1, name] for name in classes]
        return self._begin_bins(state)

    def _begin_bins(self, state: _State) -> _State:
        state |= {
            "method": "count_values",
            "step": 0,
            "grids": [bins.new_grid() for _ in self._options.numeric],
        }
        return state if state["grids"] else self._begin_trees(state)

    def _refine_bins(self, state: _State, counts: NDArray[np.int64]) -> _State:
        parts = np.split(counts, np.cumsum([len(grid["open"]) for grid in state["grids"]])[:-1])
        grids = [
            bins.refine(grid, sums, state["step"], self._options.max_bins)
            for grid, sums in zip(state["grids"], parts, strict=True)
        ]
        state |= {"grids": grids, "step": state["step"] + 1}
        return state if any(len(grid["open"]) for grid in grids) else self._begin_trees(state)

    def _begin_trees(self, state: _State) -> _State:
        options, rows, categories = self._options, state["rows"], state["categories"]
        grids, edges = dict(zip(options.numeric, state["grids"], strict=True)), []
        for name in options.features:
            own = (
                bins.choose_edges(grids[name], options.max_bins)
                if name in grids
                else np.arange(1, len(categories[name]))
            )
            edges.append(np.concatenate([own, np.full(options.max_bins - 1 - len(own), np.nan)]))
        # Gradients are sent as multiples of a unit, which is as small as int64 allows for the bound
        # on their sum.
        if options.objective == "regression":
            total, squares = state["target"]
            # By Cauchy-Schwarz, since no tree raises the squared error.
            base, bound = np.array([total / rows]), math.sqrt(rows * squares)
            # A target may have tiny units.
            min_gain = _MIN_GAIN * min(max(squares / rows - (total / rows) ** 2, 0), 1)
        else:
            logs = np.log(state["target"])
            base, bound, min_gain = (
                logs[1:] - logs[0] if options.objective == "binary" else logs - logs.mean(),
                rows,
                _MIN_GAIN,
            )
        description = ModelDescription(
            kind="boosting",
            objective=options.objective,
            target=options.target,
            features=options.features,
            categories=categories,
        )
        subset_bytes = (
            max((len(categories[name]) for name in options.categorical), default=0) // 8 + 1
        )
        model = {DESCRIPTION: description.to_tensor(), "base": base.astype(np.float32)}
        return self._begin_iteration(
            {
                "method": "histograms",
                "model": model | {"ends": np.zeros(0, np.int64)} | new_nodes(0, subset_bytes),
                "edges": np.array(edges, np.float32),
                "units": np.ldexp(1.0, np.frexp([bound, rows])[1] - 60),
                "min_gain": min_gain,
            }
        )

    # Trees

    @staticmethod
    def _begin_iteration(state: _State) -> _State:
        outputs, subset_bytes = len(state["model"]["base"]), state["model"]["subset"].shape[1]
        return state | {
            "growing": new_nodes(outputs, subset_bytes),
            "asked": np.arange(outputs),
            "depth": 0,
            "parents": None,
        }

    def _grow(self, state: _State, histograms: NDArray[np.int64]) -> _State | Done:
        """Split the nodes of one level.

        The sites describe one child of each parent; the other's histogram is the difference.
        """
        categorical, nodes = (
            tuple(name in self._options.categorical for name in self._options.features),
            state["growing"],
        )
        finder = _split_finder(
            tuple(state["units"]),
            self._l2,
            self._min_child_weight,
            tuple(_widths(state["edges"])),
            categorical,
        )
        level = dict(zip(state["asked"].tolist(), histograms, strict=True))
        if state["depth"]:
            level |= dict(zip(state["others"], state["parents"] - histograms, strict=True))
        count = len(nodes["left"])
        nodes = join_nodes(nodes, new_nodes(2 * len(level), nodes["subset"].shape[1]))
        asked, others, parents, sums = [], [], [], {}
        for node, histogram in sorted(level.items()):
            sums[node] = total = finder.total(histogram)
            split = finder.best_split(histogram, state["min_gain"])
            if split is not None and split.gain >= self._gamma:
                nodes["left"][node], nodes["feature"][node], nodes["default_left"][node] = (
                    count,
                    split.feature,
                    split.default_left,
                )
                nodes["gain"][node] = min(split.gain, float(np.finfo(np.float32).max))
                if categorical[split.feature]:
                    subset = np.packbits(split.goes_right, bitorder="little")
                    nodes["subset"][node, : len(subset)] = subset
                elif split.goes_right.any():
                    nodes["threshold"][node] = state["edges"][
                        split.feature, split.goes_right.argmax() - 1
                    ]
                else:  # only missing values go right
                    nodes["threshold"][node] = np.finfo(np.float32).max
                sums |= {count: total - split.right, count + 1: split.right}
                smaller = int(2 * split.right[1] < total[1])
                asked.append(count + smaller)
                others.append(count + 1 - smaller)
                parents.append(histogram)
                count += 2
        members, totals = list(sums), np.array(list(sums.values()))
        nodes["value"][members], nodes["cover"][members] = (
            self._rate * finder.weight(totals),
            totals[:, 1] * state["units"][1],
        )
        nodes = {name: array[:count] for name, array in nodes.items()}
        if asked and state["depth"] + 1 < self._options.max_depth:
            below = {"asked": np.array(asked), "others": others, "parents": np.array(parents)}
            return state | below | {"growing": nodes, "depth": state["depth"] + 1}
        model = state["model"]
        model |= join_nodes(model, nodes) | {
            "ends": np.append(model["ends"], len(model["left"]) + count)
        }
        # After each tree, since the job may stop early.
        self.context.files["model.json"] = to_xgboost(model)
        self.context.metrics["trees"] = len(model["ends"])
        if len(model["ends"]) < self._trees:
            return self._begin_iteration(state)
        warnings = ModelDescription.from_tensor(model[DESCRIPTION]).describe_lookalikes()
        return Done(
            model,
            "; ".join(
                [f"grew {pluralize(len(model['ends']) * len(model['base']), 'tree')}", *warnings]
            ),
        )


def _widths(edges: NDArray[np.float32]) -> NDArray[np.int64]:
    """Return the number of bins of each feature, with that for missing values."""
    return np.asarray((~np.isnan(edges)).sum(axis=1) + 2)
