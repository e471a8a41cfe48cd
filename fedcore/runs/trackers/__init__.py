"""Trackers: services that receive the metrics of each round, such as TensorBoard and MLflow.

A failing tracker never affects the run. A custom tracker is a class with the three methods of
`Tracker`, named as ``MODULE:CLASS``.

Read `protocol` first, which defines that interface. `background_calls` calls the trackers in the
background.
"""

from fedcore.runs.trackers.background_calls import END_SECONDS, INTERRUPTED_SECONDS, Trackers
from fedcore.runs.trackers.protocol import RoundRow, RunInfo, Summary, Tracker
from fedcore.runs.trackers.registry import TrackerError, find_trackers, split_names

__all__ = [
    "END_SECONDS",
    "INTERRUPTED_SECONDS",
    "RoundRow",
    "RunInfo",
    "Summary",
    "Tracker",
    "TrackerError",
    "Trackers",
    "find_trackers",
    "split_names",
]
