"""Split a site's cohort into training and validation rows, in the same way for all analyses."""

from __future__ import annotations

import hashlib
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from fedcore._util.files.secret import lasting_secret
from fedcore.spec.sections.codebook import Codebook
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.errors import TaskRefusedError
from fedcore_studies.analyses.cohort.loading import read_frozen_cohort
from fedcore_studies.analyses.errors import DataRule, DataRuleError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from numpy.typing import NDArray

    from fedcore.tasks.context import Context
    from fedcore_studies.analyses.base.rows import SiteRows
    from fedcore_studies.analyses.cohort.building import StudyCohort
    from fedcore_studies.analyses.tables.encoding import ModelDescription

NO_VALUES = "{} has no values"


@contextmanager
def refusing_unfit_data() -> Iterator[None]:
    """Turn a `DataRuleError` into a refusal. Only its detail, which stays here, has values."""
    try:
        yield
    except DataRuleError as error:
        raise TaskRefusedError(error.rule.explain(error.variable), str(error)) from error


def split_rows(
    rows: SiteRows, description: ModelDescription, context: Context, fraction: float
) -> NDArray[np.bool_]:
    """Drop the rows without a target. Return which others are held out: bool of shape (rows,)."""
    rows.drop_incomplete([description.target])
    for name in description.features:
        if rows and not rows.table[name].count():
            # In a validation, a good model would seem bad, and nobody would learn why.
            if context.evaluate_only:
                raise DataRuleError(NO_VALUES.format(name), DataRule.EMPTY, name)
            rows.warnings.add(NO_VALUES.format(name))

    if context.evaluate_only:
        return np.ones(len(rows), bool)
    return hold_out(rows.cohort, context, fraction)[rows.positions]


def hold_out(cohort: StudyCohort, context: Context, fraction: float) -> NDArray[np.bool_]:
    """Return which rows are for validation, as bool of shape (rows,).

    Each person is held out with the probability ``fraction``, with all their rows. A hash of their
    identifier and the job's seed decides, so nobody changes sides when the table is sorted or
    grows. Without identifiers, each row is a person, identified by its position in the cohort.
    A site's copy lacks the positions in its table, which would show which rows are not eligible.
    """
    if cohort.ids is None or fraction == 0:
        generator = np.random.RandomState([context.seed % 2**32, context.index])
        return np.asarray(generator.random_sample(len(cohort.source_rows)) < fraction)

    by_person = _draw_people(cohort.ids.unique().to_list(), context)
    held_out = [person for person, draw in by_person.items() if draw < fraction]
    return cohort.ids.is_in(held_out).to_numpy()


def draw_for_sandbox(context: Context) -> dict[int, dict[str, float]]:
    """Return the `DatasetRules.holdout_draws` of everyone in a job's frozen cohort."""
    assert context.dataset is not None
    assert context.data_dir is not None
    codebook = Codebook.model_validate_json(context.parameters["codebook"])
    cohort = read_frozen_cohort(context.data_dir, codebook, context.dataset.person)
    people = [] if cohort.ids is None else cohort.ids.unique().to_list()
    return {context.seed: _draw_people(people, context)}


def _draw_people(people: Sequence[str], context: Context) -> dict[str, float]:
    """Return a number for each person that is uniform between 0 and 1."""
    rules = context.dataset or DatasetRules()

    # Code from a hub lacks the dataset's secret, so its worker has drawn the numbers.
    if rules.holdout_draws is not None:
        try:
            return {person: rules.holdout_draws[context.seed][person] for person in people}
        except KeyError:
            raise TaskRefusedError(
                "a site holds out people only from the study's cohort and with the job's seed; "
                "pass the entrypoint's context unchanged"
            ) from None

    # The organizer chooses the seed and the fraction. With a public hash, they could single out an
    # identifier and see whether it is here.
    secret = b"" if rules.secret_file is None else lasting_secret(rules.secret_file)
    draws = {}
    for person in people:
        message = f"holdout:{context.seed}:{person}".encode()
        digest = hashlib.blake2b(message, key=secret, digest_size=8).digest()
        draws[person] = int.from_bytes(digest) / 2**64
    return draws
