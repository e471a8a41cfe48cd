"""A site's own report: the global model beside the one that the site trained alone.

It does not depend on what the site reveals.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic import BaseModel

from fedcore._util.files.sync import write_atomically
from fedcore._util.process.log import log_event
from fedcore.protocol.events import SiteEvaluated
from fedcore.protocol.messages import ModelScore  # noqa: TC001 - pydantic reads the annotations

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.protocol.messages import BaselineOrder
    from fedcore.reporting.html_page import Table

COMPARISON = "comparison.json"
"""File in a worker's state directory. The page beside it has the suffix .html."""


class SiteComparison(BaseModel):
    """The content of `COMPARISON`."""

    site: str
    rounds: int
    metric: str | None
    mode: str | None
    scores: list[ModelScore]
    problem: str
    """Why the site's own model is missing, if it is."""

    def tables(self) -> list[Table]:
        """Return the tables that compare the models on this site's data."""
        # Slow to import, and needed only once.
        from fedcore.reporting.results_by_site import comparison_tables

        # Express the scores as events, so that the tables of a run's report can be reused.
        events = [
            SiteEvaluated(
                version=self.rounds,
                site=self.site,
                trained_on=self.site if score.model == "alone" else None,
                **score.model_dump(
                    include={"model", "samples", "metrics", "intervals", "differences"}
                ),
            )
            for score in self.scores
        ]
        return comparison_tables(events, self.metric, self.mode)

    @property
    def notes(self) -> list[str]:
        """What a reader has to know besides the tables."""
        missing = [f"Training alone failed: {self.problem}"] if self.problem else []
        return missing + ([] if self.scores else ["This site has no validation data."])

    def write(self, state_dir: Path) -> None:
        """Write the comparison as a JSON file, and as an HTML page next to it.

        An error is only logged, because the job's result does not depend on these files.
        """
        from fedcore.reporting.html_page import Page, render

        path = state_dir / COMPARISON
        page_path = path.with_suffix(".html")
        try:
            write_atomically(path, self.model_dump_json(indent=1), mode=0o600)
            page = Page(
                f"{self.site}: did taking part pay off?",
                f"Did {self.site} benefit from federated training?",
                notes=self.notes,
                lead=self.tables(),
            )
            write_atomically(page_path, render(page), mode=0o600)
        except OSError as error:
            log_event("comparison_not_written", at="warning", error=str(error))
        else:
            log_event("compared", report=str(page_path))


def write_comparison(
    state_dir: Path, site: str, order: BaselineOrder, scores: list[ModelScore], problem: str
) -> None:
    """Write a site's report from the scores that its worker has computed for ``order``."""
    comparison = SiteComparison(
        site=site,
        rounds=order.rounds,
        metric=order.metric,
        mode=order.mode,
        scores=scores,
        problem=problem,
    )
    comparison.write(state_dir)
