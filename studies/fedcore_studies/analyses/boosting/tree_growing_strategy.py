"""The organizer's side of boosting: agree on the bins, then grow the trees level by level."""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from fedcore._util.text import count
from fedcore.strategy import Done, Replies, Request, Strategy, StrategyContext, StrategyError
from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.base.parameter_reader import ParameterReader
from fedcore_studies.analyses.base.result import AnalysisResult, ResultTable
from fedcore_studies.analyses.boosting import bins
from fedcore_studies.analyses.boosting.export import to_xgboost
from fedcore_studies.analyses.boosting.split_candidates import BestSplit, SplitFinder
from fedcore_studies.analyses.boosting.trees import join_nodes, new_nodes
from fedcore_studies.analyses.tables.encoding import DESCRIPTION, MAX_FLOAT32

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.analysis import Analysis
    from fedcore_studies.analyses.boosting.options import BoostingOptions

_State: TypeAlias = dict[str, Any]
"""``method`` names the next request. The other entries are added as they become known."""

SETUP_ROUNDS = 1 + len(bins.STEPS)
"""Maximum number of rounds before the first tree."""
_MIN_GAIN = 1e-6
# It is the same in all rounds, but the strategy is created for each.
_split_finder = lru_cache(maxsize=1)(SplitFinder)


class TreeGrowingStrategy(Strategy):
    """Grows a level of the trees in each round. It needs only sums, and all sites."""

    def __init__(
        self, analysis: Analysis, options: BoostingOptions, context: StrategyContext
    ) -> None:
        super().__init__(context)
        self._analysis = analysis
        self._options = options
        self._description = options.description
        self._category_counts = options.description.category_counts
        parameters = ParameterReader(context.parameters)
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
        """Check that the job has enough rounds, and no initial weights."""
        if weights:
            raise StrategyError("boosting cannot start from a model; remove task.initialWeights")
        depth = self._options.max_depth
        needed = SETUP_ROUNDS + self._trees * depth
        if self.context.rounds < needed:
            raise StrategyError(
                f"{count(self._trees, 'tree')} of depth {depth} may need "
                f"{count(needed, 'round')}; raise spec.rounds"
            )
        grids = [bins.new_grid() for _ in self._options.numeric_features]
        return {"method": "summarize", "step": 0, "grids": grids}

    def request(self, state: _State, round: int) -> Request:  # noqa: A002, ARG002 - the signature of the method
        """Ask for the sums that the next step needs."""
        method = state["method"]
        if method == "summarize":
            reply = self._options.empty_summary() | self._analysis.no_rows()
            return Request(method, reply=reply, reduce="sum")

        if method == "count_values":
            cells = [grid["open"] for grid in state["grids"]]
            sizes = np.array(list(map(len, cells)))
            _, parts = bins.STEPS[state["step"]]
            return Request(
                method,
                extra={"cells": np.concatenate(cells), "sizes": sizes},
                config={"step": state["step"]},
                reply={"counts": np.zeros((sizes.sum(), parts), np.int64)},
                reduce="sum",
            )

        shape = (len(state["nodes"]), sum(bins.count_bins(state["edges"])), 2)
        has_new_tree = state["depth"] == 0 and len(state["model"]["ends"]) > 0
        return Request(
            method,
            state["model"],
            extra=state["growing"] | {name: state[name] for name in ("nodes", "edges", "units")},
            reply={"histograms": np.zeros(shape, np.int64)},
            reduce="sum",
            evaluate=has_new_tree,
        )

    def update(self, state: _State, replies: Replies) -> _State | Done:
        """Take the sums into account."""
        if state["method"] == "histograms":
            return self._grow_level(state, replies["histograms"])
        if state["method"] == "summarize":
            self._read_summary(state, dict(replies))
        else:
            self._refine_grids(state, replies["counts"])

        if any(len(grid["open"]) for grid in state["grids"]):
            return state | {"method": "count_values"}
        state["edges"] = self._choose_edges(state.pop("grids"))
        return self._begin_iteration(state)

    # -- before the first tree ---------------------------------------------------------------------

    def _read_summary(self, state: _State, summary: Weights) -> None:
        """Start with the best constant model, and choose the units of the histograms."""
        description = self._description
        self._analysis.read_rows(summary)
        rows = self._analysis.account.used - summary["held_out"].item()
        state["summary"] = summary
        state["min_gain"] = _MIN_GAIN
        if description.classes:
            if not summary["target"].all():
                absent = description.classes[summary["target"].argmin()]
                raise StrategyError(f'{description.target} is "{absent}" in no training row')
            logs = np.log(summary["target"])
            base = np.diff(logs) if description.objective == "binary" else logs - logs.mean()
            gradient_bound = rows
        else:
            mean, mean_square = (summary["target"] / rows).tolist()
            base = np.array([mean])
            # By Cauchy-Schwarz, since no tree raises the squared error.
            gradient_bound = rows * math.sqrt(mean_square)
            variance = max(mean_square - mean**2, 0)
            state["min_gain"] *= min(variance, 1)  # a target may have tiny units

        # Gradients and Hessians are multiples of a unit, as small as int64 allows for their sums.
        _, exponents = np.frexp([gradient_bound, rows])
        state["units"] = np.ldexp(1.0, exponents - 60)
        state["model"] = {
            DESCRIPTION: description.to_tensor(),
            "base": base.astype(np.float32),
            "ends": np.zeros(0, np.int64),
            **new_nodes(0, self._category_counts),
        }

    def _refine_grids(self, state: _State, counts: NDArray[np.int64]) -> None:
        for grid in state["grids"]:
            sums, counts = np.split(counts, [len(grid["open"])])
            grid.update(bins.refine(grid, sums, state["step"], self._options.max_bins))
        state["step"] += 1

    def _choose_edges(self, grids: list[Weights]) -> NDArray[np.float32]:
        """Return a row for each feature, padded with NaN. Each category has its own bin."""
        max_bins = self._options.max_bins
        padded = np.full((len(self._category_counts), max_bins - 1), np.nan, np.float32)
        for row, size in zip(padded, self._category_counts, strict=True):
            edges = np.arange(1, size) if size else bins.choose_edges(grids.pop(0), max_bins)
            row[: len(edges)] = edges
        return padded

    # -- the trees ---------------------------------------------------------------------------------

    def _begin_iteration(self, state: _State) -> _State:
        roots = len(self._description.outputs)
        return state | {
            "method": "histograms",
            "growing": new_nodes(roots, self._category_counts),
            "nodes": np.arange(roots),  # those that the sites describe next
            "depth": 0,
            "parents": None,
        }

    def _grow_level(self, state: _State, histograms: NDArray[np.int64]) -> _State | Done:
        finder = _split_finder(
            tuple(state["units"]),
            self._l2,
            self._min_child_weight,
            bins.count_bins(state["edges"]),
            tuple(self._category_counts > 0),
        )

        # 1. The sites have described one child of each parent. Its sibling is the difference.
        level = dict(zip(state["nodes"].tolist(), histograms, strict=True))
        if state["depth"]:
            level.update(zip(state["siblings"], state["parents"] - histograms, strict=True))

        # 2. Split each node that gains enough. The sites will describe its lighter child.
        nodes = state["growing"]
        next_child = len(nodes["left"])
        lighter_children = []
        siblings = []
        parents = []
        sums = {}
        for node, histogram in sorted(level.items()):
            sums[node] = finder.total(histogram)
            split = finder.best_split(histogram, state["min_gain"])
            if split is None or split.gain < self._gamma:
                continue
            self._record_split(nodes, node, split, state["edges"][split.feature])
            nodes["left"][node] = next_child
            sums[next_child] = sums[node] - split.right
            sums[next_child + 1] = split.right
            lighter_side = int(split.right[1] < sums[next_child][1])
            lighter_children.append(next_child + lighter_side)
            siblings.append(next_child + 1 - lighter_side)
            parents.append(histogram)
            next_child += 2

        # 3. Add the children, and give each node the value that it would have as a leaf.
        nodes = join_nodes(nodes, new_nodes(2 * len(parents), self._category_counts))
        totals = np.array(list(sums.values()))
        nodes["value"][list(sums)] = self._rate * finder.weight(totals)
        nodes["cover"][list(sums)] = totals[:, 1] * state["units"][1]

        state["depth"] += 1
        if not parents or state["depth"] == self._options.max_depth:
            return self._end_iteration(state, nodes)
        return state | {
            "growing": nodes,
            "nodes": np.array(lighter_children),
            "siblings": siblings,
            "parents": np.array(parents),
        }

    def _record_split(
        self, nodes: Weights, node: int, split: BestSplit, edges: NDArray[np.float32]
    ) -> None:
        nodes["feature"][node] = split.feature
        nodes["default_left"][node] = split.default_left
        nodes["gain"][node] = min(split.gain, MAX_FLOAT32)
        if self._category_counts[split.feature]:
            subset = np.packbits(split.goes_right, bitorder="little")
            nodes["subset"][node, : len(subset)] = subset
        elif split.goes_right.any():
            nodes["threshold"][node] = edges[split.goes_right.argmax() - 1]
        else:  # only missing values go right
            nodes["threshold"][node] = MAX_FLOAT32

    def _end_iteration(self, state: _State, nodes: Weights) -> _State | Done:
        model = state["model"]
        model |= join_nodes(model, nodes)
        model["ends"] = np.append(model["ends"], len(model["left"]))

        # Write the result after each iteration, since the job may stop early.
        self._analysis.read_rows(state["summary"])
        self._analysis.account.held_out = state["summary"]["held_out"].item()
        published = self._analysis.publish(self._describe(model), self.context.files)
        self.context.files["model.json"] = to_xgboost(model)
        self.context.metrics["trees"] = len(model["ends"])
        if len(model["ends"]) < self._trees:
            return self._begin_iteration(state)
        return Done(model, published.message)  # unlike that, this has the last tree evaluated

    def _describe(self, model: Weights) -> AnalysisResult:
        codebook = self._analysis.codebook
        target = codebook.label(self._description.target)
        features = [codebook.label(name) for name in self._description.features]
        trees = count(len(model["ends"]) * len(model["base"]), "tree")
        gains = np.bincount(model["feature"], model["gain"], len(features))
        importance = ResultTable(
            title="Total gain of the splits on each feature",
            head=["feature", "gain"],
            rows=[[features[position], gains[position]] for position in np.argsort(-gains)],
        )
        methods = (
            f"{target} was predicted from {'; '.join(features)} by gradient boosting, with {trees} "
            f"of depth up to {self._options.max_depth} and a learning rate of {self._rate:g}. The "
            "trees were grown from histograms that were summed over the sites, and each split "
            "learned a direction for missing values."
        )
        fraction = self._options.validation_fraction
        if fraction:
            methods += f" Each person was held out for validation with probability {fraction:g}."
        return AnalysisResult(
            title=f"Gradient boosting of {target} with {trees}",
            methods=methods,
            tables={"importance": importance},
        )
