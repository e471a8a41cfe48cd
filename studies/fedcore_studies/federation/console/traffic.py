"""What has left a site in one job, according to the audit log that
`fedcore_studies.federation.site.gate` writes.

A line is written before its message is sent, so these are upper bounds. With secure aggregation, a
round has two ``sent`` lines: the first offers keys, and only the second, which has ``bytes``, is an
answer.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Self

from fedcore.metrics.statistic import reveals_scores
from fedcore.privacy.secure_aggregation.metrics import STATISTIC, TRAIN_LOSS, metric_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


@dataclass(slots=True)
class SiteTraffic:
    """Totals over all of the site's workers."""

    datasets: set[str] = field(default_factory=set)
    levels: set[str] = field(default_factory=set)
    columns: list[Sequence[str] | None] = field(default_factory=list)
    """For each time that a worker has joined. None if the code could read all."""
    confined: set[bool | None] = field(default_factory=set)
    """Whether the code had a sandbox at those times. None for code that is part of FedCore."""
    samples: dict[int, tuple[int, int]] = field(default_factory=dict)
    """The numbers of training and validation samples that each worker slot has reported last."""
    masked: int = 0
    """Number of masked answers, including repeated ones."""
    unmasked: int = 0
    answer_bytes: int = 0
    has_initial_weights: bool = False
    announced_sums: set[str] = field(default_factory=set)
    """The name and the shapes of each sum across sites that the site has asked for."""
    contributions: dict[str, bool] = field(default_factory=dict)
    """Whether the site's values were masked, for each sum across sites."""
    masked_metrics: set[str] = field(default_factory=set)
    unmasked_metrics: set[str] = field(default_factory=set)
    unmasked_histograms: set[str] = field(default_factory=set)
    """The metrics that were sent as histograms of scores."""
    metric_reports: int = 0
    """Number of messages with unmasked metrics, including repeated ones."""
    has_comparison: bool = False
    has_named_withheld: bool = False
    """Whether the organizer was told which metrics stay at the site."""
    refusals: list[str] = field(default_factory=list)
    """The reasons that the organizer was given. Some depend on the data."""
    sums: dict[frozenset[int], set[int]] = field(default_factory=dict)
    """The rounds whose answers were added up, by the slots in the sum. Empty for slots that only
    shared sums of metrics."""

    @classmethod
    def of(cls, lines: Iterable[Mapping[str, Any]]) -> Self:
        """Add up the lines of one job."""
        self = cls()
        asked = {}  # the kind of each slot's latest request
        for line in lines:
            slot = line.get("index") or 0
            match line["event"]:
                case "joined":
                    self.datasets.add(line["dataset"])
                    self.levels.add(line["disclosure"])
                    self.columns.append(line.get("columns"))
                    self.confined.add(line.get("confined"))
                case "registered":
                    self.samples[slot] = _count(line, "samples"), _count(line, "eval_samples")
                case "told":
                    self.has_named_withheld |= line.get("names_withheld", False)
                case "refused" if line.get("told"):
                    self.refusals.append(line["told"])
                case "asked":
                    asked[slot] = line["kind"]
                case "sent":
                    self._add_message(line, is_initial=asked.get(slot) == "init")
                case "announced" | "contributed":
                    self._add_total(line)
                case "summed":
                    self._add_sum(line, is_answer=asked.get(slot) == "train")
        return self

    def _add_total(self, line: Mapping[str, Any]) -> None:
        """Note the name and the shapes of a sum across sites, or the site's part of it."""
        if line["event"] == "announced":
            shapes = ", ".join(map(str, line["shapes"]))
            self.announced_sums.add(f"{line['name']} {shapes}")
        else:
            self.contributions[line["name"]] = line["masked"]

    def _add_sum(self, line: Mapping[str, Any], *, is_answer: bool) -> None:
        if "members" in line:
            rounds = self.sums.setdefault(frozenset(line["members"]), set())
            if is_answer and "round" in line:
                rounds.add(line["round"])
        for name, holders in line.get("metrics", {}).items():
            self.masked_metrics.add(_plain_name(name))
            self.sums.setdefault(frozenset(holders), set())

    def _add_message(self, line: Mapping[str, Any], *, is_initial: bool) -> None:
        """Count a ``sent`` line: its answer, if it has one, and the metrics that left unmasked."""
        if is_initial:
            self.has_initial_weights |= "bytes" in line
            return
        report = line["report"]
        is_answer = "bytes" in line and "round" in line
        if is_answer:
            if "sum" in report:  # its part of secure aggregation
                self.masked += 1
            else:
                self.unmasked += 1
            self.answer_bytes += line["bytes"]
        names = [
            name
            for part in ("metrics", "statistics", "train_metrics")
            for name in report.get(part, ())
        ]
        if TRAIN_LOSS in report:
            names.append("loss")
        self.unmasked_metrics.update(names)
        self.unmasked_histograms.update(
            name for name, text in report.get("statistics", {}).items() if reveals_scores(text)
        )
        self.metric_reports += bool(names)
        self.has_comparison |= any(score.get("metrics") for score in report.get("scores", ()))


def _count(line: Mapping[str, Any], name: str) -> int:
    return 0 if line.get(f"{name}_unknown") else int(line.get(name) or 0)


def _plain_name(summed: str) -> str:
    if summed == TRAIN_LOSS:
        return "loss"
    if summed.startswith(STATISTIC):
        return metric_name(summed)
    return summed.partition(".")[2]
