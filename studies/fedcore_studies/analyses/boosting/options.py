"""The task parameters of boosting, which the sites approve and both sides read."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.errors import InvalidParameterError
from fedcore_studies.analyses.tables.encoding import ModelDescription

if TYPE_CHECKING:
    from fedcore.spec.sections.codebook import Codebook
    from fedcore.tasks.task import Weights
    from fedcore_studies.analyses.base.parameter_reader import ParameterReader

MAX_DEPTH = 12


class BoostingOptions:
    """Everything that decides what a site reveals (docs/reference/analyses.md)."""

    def __init__(self, parameters: ParameterReader, codebook: Codebook) -> None:
        target = parameters.text("target", "")
        listed = parameters.text("features", "")
        features = [name.strip() for name in listed.split(",") if name.strip()]
        try:
            description = ModelDescription.choose("boosting", codebook, target, features)
        except ValueError as error:
            name = "features" if target in codebook.entries else "target"
            raise InvalidParameterError(name, "", ", ".join(codebook.entries), str(error)) from None

        # The objective follows from the target, but a number may stand for the classes 0 and 1.
        objectives = [description.objective] if description.classes else ["regression", "binary"]
        if parameters.choice("objective", objectives[0], objectives) != description.objective:
            description.categories[target] = ["0", "1"]

        self.description = description
        self.numeric_features = np.flatnonzero(description.category_counts == 0)
        self.max_depth = parameters.integer("maxDepth", 6, at_least=1, at_most=MAX_DEPTH)
        needed_bins = int(description.category_counts.max(initial=2))
        self.max_bins = parameters.integer("maxBins", 256, at_least=needed_bins, at_most=1024)
        self.validation_fraction = parameters.number("validationFraction", 0.0, at_least=0, below=1)

    def empty_summary(self) -> Weights:
        """Return zeros with the shapes and dtypes of boosting's own sums in the first round.

        ``target`` has the rows of each class, or the sum of a number and that of its squares.
        """
        size = len(self.description.classes) or 2
        return {"held_out": np.zeros(1, np.int64), "target": np.zeros(size)}
