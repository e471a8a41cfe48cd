"""A site's side of every analysis: it answers with sums, if they meet the thresholds."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

import numpy as np

from fedcore.tasks.client_methods import client_method
from fedcore.tasks.errors import DeclinedError, TaskRefusedError
from fedcore_studies.analyses.cohort.mapping import MismatchError
from fedcore_studies.analyses.errors import DataRuleError

if TYPE_CHECKING:
    from fedcore.tasks.context import Context
    from fedcore.tasks.task import Weights, Work


class AnalysisTask:
    """The task of an `Analysis`. It reads its table only once."""

    def __init__(self, analysis: Any, context: Context) -> None:
        self.analysis = analysis
        self._refusal: DataRuleError | None = None
        if context.evaluate_only:
            raise TaskRefusedError(f"the analysis {analysis.name} has no model to evaluate")
        try:
            self.rows = analysis.load_rows(context)
            self._prepared = analysis.prepare(self.rows)
            self._about_rows = analysis.describe_rows(self.rows, context.dataset)
        except MismatchError as error:
            # Only the detail has values, and it stays with the worker.
            raise TaskRefusedError(error.rule.format(error.variable), str(error)) from error
        except DataRuleError as error:
            # The first request raises it again, and the job then names all such sites.
            self._refusal = error.with_traceback(None)
            if analysis.is_rehearsal:  # say what a site would tell the organizer
                reason = error.rule.explain(error.variable)
                self._refusal = DataRuleError(reason, error.rule, error.variable)

    def samples(self) -> int:
        """Return the number of rows that the analysis uses, or 1 if it uses none."""
        return 1 if self._refusal else max(1, len(self.rows))

    def check_data(self) -> None:
        """For a trial: raise the `DeclinedError` that the first request would get, if any."""
        request = next(self.analysis.run())
        self._answer(request.name, request.arguments)

    @client_method
    def sums(self, weights: Weights, work: Work) -> Weights:
        """Return the sum that the request names, and the account of the rows behind it.

        ``weights`` are its arguments.
        """
        return self._answer(str(work.config.get("sum")), weights)

    def _answer(self, name: str, arguments: Weights) -> Weights:
        if self._refusal is not None:
            raise self._refusal
        try:
            method = self.analysis.list_sums()[name]
            inspect.signature(method.compute).bind(self.analysis, self._prepared, **arguments)
        except (KeyError, TypeError):
            raise DeclinedError("the request is malformed") from None
        if not all(np.isfinite(array).all() for array in arguments.values()):
            raise DeclinedError("the request is malformed")
        if self._prepared is None:
            return {**method.zeros(self.analysis, **arguments), **self._about_rows}
        sums = method.compute(self.analysis, self._prepared, **arguments)
        return {**method.release(sums, self.rows), **self._about_rows}
