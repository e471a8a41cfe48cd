"""The base class of the analyses (docs/development/analyses.md)."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeAlias, TypeVar

import numpy as np
import polars as pl

from fedcore._util.files.secret import lasting_secret
from fedcore._util.text import count
from fedcore.protocol.run_files import PRIVATE_SUFFIX
from fedcore.spec.sections.codebook import Codebook
from fedcore.strategy import Done, StrategyError
from fedcore.tasks.disclosure_thresholds import DatasetRules
from fedcore.tasks.entrypoint import checked_by
from fedcore.tasks.errors import InvalidParameterError, TaskRefusedError, TaskSetupError
from fedcore.tasks.task import Weights
from fedcore_studies.analyses.base.account import (
    RowAccount,
    account_size,
    decode_account,
    encode_account,
)
from fedcore_studies.analyses.base.parameter_reader import ParameterReader
from fedcore_studies.analyses.base.result import FIT_FILE, RESULT_FILE, AnalysisResult
from fedcore_studies.analyses.base.rows import Counts, SiteRows, Totals
from fedcore_studies.analyses.base.site import AnalysisTask
from fedcore_studies.analyses.base.strategy import AnalysisStrategy
from fedcore_studies.analyses.cohort.building import CohortAccount, StudyCohort, empty_cohort
from fedcore_studies.analyses.cohort.loading import load_cohort
from fedcore_studies.analyses.errors import DataRuleError, DisclosureRiskError
from fedcore_studies.disclosure_level import Disclosure, discloses

if TYPE_CHECKING:
    from collections.abc import Sequence

    from matplotlib.figure import Figure

    from fedcore.strategy import Strategy, StrategyContext
    from fedcore.tasks.context import Context

NO_THRESHOLDS = DatasetRules(
    min_count=1, min_category_count=1, min_cell_count=1, max_parameter_ratio=math.inf
)
_THRESHOLDS = np.array([*range(1, 101), *(10 ** np.arange(3, 10))])
"""With pooled thresholds, each site marks its own in this list, so that a sum shows the highest."""


class SumRequest(NamedTuple):
    """What `Analysis.run` yields to get the total of a sum over all sites."""

    name: str
    arguments: Weights
    zeros: Callable[[], Weights]
    """Returns arrays with the names, shapes and dtypes of the sum."""


_Returned = TypeVar("_Returned")
Steps: TypeAlias = Generator[SumRequest, Weights, _Returned]
"""A part of an analysis that asks the sites. Call it with ``yield from``."""


@dataclass(frozen=True, slots=True)
class SiteSum:
    """A method that `site_sum` has decorated. Calling it returns a `SumRequest`."""

    compute: Callable[..., Mapping[str, Any]]
    counts: bool
    all_rows: bool
    zeros: Callable[..., Weights] | None

    def __get__(self, analysis: Analysis, _owner: type) -> Callable[..., SumRequest]:
        def request(**arguments: Any) -> SumRequest:
            arrays = {name: np.array(value) for name, value in arguments.items()}
            zeros = partial(self.zeros or self._sum_nothing, analysis, **arrays)
            return SumRequest(self.compute.__name__, arrays, zeros)

        return request

    def _sum_nothing(self, analysis: Analysis, **arguments: Any) -> Weights:
        cohort = StudyCohort(analysis.schema, None, np.arange(0), CohortAccount())
        rows = SiteRows(cohort, NO_THRESHOLDS)
        return self.release(self.compute(analysis, analysis.prepare(rows), **arguments), rows)

    def release(self, sums: Mapping[str, Any], rows: SiteRows) -> Weights:
        """Return sums as arrays, or raise `DisclosureRiskError`."""
        arrays = {}
        for name, entry in sums.items():
            if isinstance(entry, Counts | Totals):
                values, people = map(np.asarray, entry)
            elif self.counts:
                # The rows of a cell may belong to as few people as possible.
                values = np.asarray(entry)
                people = np.ceil(values / np.bincount(rows.people).max(initial=1))
            else:
                values = np.asarray(entry)
                people = np.zeros(0)
            needed = (
                rows.rules.min_count if isinstance(entry, Totals) else rows.rules.min_cell_count
            )
            if ((people > 0) & (people < needed)).any():
                raise DisclosureRiskError(f"a number in {name} is about fewer than {needed} people")
            arrays[name] = values
        return arrays


def site_sum(
    *, counts: bool = False, all_rows: bool = False, zeros: Callable[..., Weights] | None = None
) -> Callable[[Callable[..., Mapping[str, Any]]], SiteSum]:
    """Mark a method that runs at each site, and whose results are added up.

    The method gets the result of `Analysis.prepare`, and arrays as keyword arguments, which a
    hostile organizer can choose. It returns arrays by name. Each may be wrapped in `Counts` or
    `Totals` to state the people behind it.

    Parameters
    ----------
    counts : bool
        The other arrays are numbers of rows.
    all_rows : bool
        The other arrays are sums over all rows that the analysis uses. With neither of the two,
        the analysis needs the disclosure level ``detailed``.
    zeros : callable (analysis, **arguments), optional
        Returns arrays with the shapes and dtypes of the result. By default, they come from calling
        the method without any rows.
    """
    return partial(SiteSum, counts=counts, all_rows=all_rows, zeros=zeros)


class Analysis:
    """An analysis of the sites' cohorts. The organizer and each site create their own instance.

    A subclass reads its parameters in `configure`, has a `site_sum` for each thing that it asks
    the sites, and turns their totals into a result in `run`. It is listed in
    `fedcore.spec.analyses`, and gets the entrypoints ``task`` and ``strategy``.

    Attributes
    ----------
    codebook : Codebook
    schema : polars.DataFrame
        The columns of the cohort, without rows.
    sites : list of str
        The names of the sites.
    account : RowAccount
        In `run`, after the first sum.
    pooled_rules : DatasetRules
        Likewise: the thresholds that the result has to apply. All are 1 if the sites have applied
        their own.

    Raises
    ------
    InvalidParameterError
        A parameter is missing, unknown or invalid, or does not fit the codebook.
    """

    name: ClassVar[str]
    leaves: str
    """What leaves a site, in a sentence for its steward."""
    columns: Sequence[str] = ()
    """The variables that the analysis reads."""
    possible_warnings: Sequence[str] = ()
    """What a site may add to `SiteRows.warnings`. The result says how many sites have done so."""
    by_site = False
    """Whether the result tells about single sites."""
    risk_times: tuple[float, ...] = ()
    """The times at which the sites tell a cumulative hazard. A study's terms list them."""

    task: ClassVar[Callable[[Context], Any]]
    account: RowAccount

    def __init_subclass__(cls) -> None:
        @discloses(lambda parameters: cls(parameters).disclosure)
        @checked_by(lambda context: cls(context.parameters))
        def task(context: Context) -> Any:
            return cls(context.parameters).create_task(context)

        cls.task = task

    def __init__(self, values: Mapping[str, str]) -> None:
        self.parameters = dict(values)
        parameters = ParameterReader(values)
        try:
            self.codebook = Codebook.model_validate_json(parameters.text("codebook", "{}"))
            self.schema = empty_cohort(self.codebook)
        except ValueError as error:
            problem = str(error) if "codebook" in values else "the study has none"
            allowed = "see docs/reference/codebook.md"
            raise InvalidParameterError("codebook", "", allowed, problem) from None
        self.sites = parameters.text("sites", "").split()
        self.is_pooled = parameters.choice("thresholds", "site", ("site", "pooled")) == "pooled"
        self.is_rehearsal = parameters.choice("rehearse", "false", ("false", "true")) == "true"
        self.pooled_rules = NO_THRESHOLDS
        self._site_warnings: list[str] = []
        self._person = parameters.text("person", "") or None
        parameters.text("table", "")
        self._title = parameters.text("title", "")
        self.configure(parameters)
        parameters.finish()

    # -- for subclasses ----------------------------------------------------------------------------

    def configure(self, parameters: ParameterReader) -> None:
        """Read the analysis's own parameters, and set `columns`."""

    def prepare(self, rows: SiteRows) -> Any:
        """At a site, drop the rows that cannot be used, and return what the sums get.

        By default, those are the rows that have all `columns`. Raise `DataRuleError` to decline.
        Return None to add the ``zeros`` of each sum.
        """
        rows.drop_incomplete(self.columns)
        return rows

    def run(self) -> Steps[AnalysisResult]:
        """Ask for sums with ``totals = yield self.NAME(...)``, and return the result.

        Each round runs this method from its start, with the stored totals. So it needs no state to
        survive a restart, but must be deterministic. Raise `StrategyError` if there is no result.
        """
        raise NotImplementedError

    def draw(self, result: AnalysisResult) -> dict[str, Figure]:  # noqa: ARG002 - for subclasses
        """Return the figures of a result by name. This is called only when they are shown."""
        return {}

    # -- the job -----------------------------------------------------------------------------------

    @classmethod
    def strategy(cls, context: StrategyContext) -> Strategy:
        """Create the organizer's side of a job."""
        return AnalysisStrategy(cls(context.task_parameters), context)

    def create_task(self, context: Context) -> Any:
        """Create a site's side of a job."""
        return AnalysisTask(self, context)

    @classmethod
    def list_sums(cls) -> dict[str, SiteSum]:
        """Return all that a site can be asked for, by name."""
        members = inspect.getmembers_static(cls)
        return {name: member for name, member in members if isinstance(member, SiteSum)}

    @property
    def schema_with_site(self) -> pl.DataFrame:
        """The `schema` with the variable ``site``, unless the codebook has one of that name."""
        if "site" in self.schema:
            return self.schema
        return self.schema.with_columns(site=pl.Series(dtype=pl.Enum(self._site_names)))

    @property
    def _site_names(self) -> list[str]:
        return list(dict.fromkeys(self.sites))  # a site may have several workers

    @property
    def uses_site(self) -> bool:
        """Whether `columns` has the variable that `schema_with_site` adds."""
        return "site" in self.columns and "site" not in self.schema

    @property
    def disclosure(self) -> Disclosure:
        """What the job reveals about a site's records."""
        declared = [method.counts or method.all_rows for method in self.list_sums().values()]
        has_thresholds = declared and all(declared)
        return Disclosure(
            "aggregate" if has_thresholds else "detailed",
            tuple(name for name in self.columns if name in self.schema),
            leaves=self.leaves,
            has_metrics=False,
            by_site=self.by_site or self.uses_site,
            risk_times=self.risk_times,
            pooled_thresholds=self.is_pooled,
        )

    # -- at a site ---------------------------------------------------------------------------------

    @property
    def local_rules(self) -> DatasetRules:
        """The rules of a worker without a policy: none, or in a rehearsal a site's defaults."""
        thresholds = DatasetRules() if self.is_rehearsal else NO_THRESHOLDS
        return replace(thresholds, person=self._person)

    def load_rows(self, context: Context) -> SiteRows:
        """Return a worker's cohort with its thresholds, or raise `DataRuleError`."""
        self.disclosure.enforce(context.dataset)
        if self.is_rehearsal and context.dataset is not None:
            raise TaskRefusedError("a site has its own thresholds; remove the parameter rehearse")
        rules = context.dataset or self.local_rules
        if self._person not in {None, rules.person}:
            raise TaskRefusedError(
                "a site names its own person column; remove the parameter person"
            )
        cohort = load_cohort(context, self.codebook, rules.person)
        rows = SiteRows(cohort, NO_THRESHOLDS if self.is_pooled else rules, context.index)
        if self.uses_site:
            site = pl.lit(self.sites[context.index], pl.Enum(self._site_names))
            rows.table = rows.table.with_columns(site=site)
        return rows

    def describe_rows(self, rows: SiteRows, rules: DatasetRules | None) -> Weights:
        """Return what a site adds to every reply, with the shapes and dtypes of `no_rows`.

        ``rules`` are the dataset's own. Raise `DataRuleError` if too few people are left.
        """
        if not rows and rows.incomplete and not rows.outside_subset:
            raise DataRuleError("no row has all variables of the analysis")
        needed = max(rows.rules.min_count, rows.rules.min_cell_count)
        may_be_empty = needed == 1 and rows.outside_subset
        if rows.count_people() < needed and not may_be_empty:
            raise DisclosureRiskError(
                f"the analysis would use fewer than {needed} people (minCount)"
            )
        key = b""
        if rules is not None:
            if rules.secret_file is None:
                raise TaskSetupError(
                    "the worker needs --site-dir, which keeps the dataset's secret"
                )
            key = lasting_secret(rules.secret_file)

        sums = self.no_rows()
        checksum = rows.checksum(key) if rows else 0
        flags = [warning in rows.warnings for warning in self.possible_warnings]
        sums["rows.account"][:] = encode_account(rows)
        sums["rows.checks"][:] = [checksum, checksum**2, *flags]
        if self.is_pooled:
            rules = rules or self.local_rules
            positions = np.searchsorted(_THRESHOLDS[:-1], [rules.min_count, rules.min_cell_count])
            sums["rows.thresholds"][[0, 1], positions] = 1
        return sums

    def no_rows(self) -> Weights:
        """Return int64 zeros in the shapes of the account, the checks and any pooled thresholds."""
        sums = {
            "rows.account": np.zeros(account_size(self.codebook.include), np.int64),
            "rows.checks": np.zeros(2 + len(self.possible_warnings), np.int64),
        }
        if self.is_pooled:
            return sums | {"rows.thresholds": np.zeros((2, len(_THRESHOLDS)), np.int64)}
        return dict(sums)

    # -- for the organizer -------------------------------------------------------------------------

    def read_rows(self, totals: Weights) -> None:
        """Set `account` from the totals of `describe_rows`."""
        if self.is_pooled:
            strictest = ((totals["rows.thresholds"] > 0) * _THRESHOLDS).max(axis=1).tolist()
            self.pooled_rules = DatasetRules(min_count=strictest[0], min_cell_count=strictest[1])
        rules = self.pooled_rules
        account = decode_account(
            totals["rows.account"], self.codebook.include, rules.min_cell_count
        )
        self.account = account
        if not account.used:
            raise StrategyError("no complete row is in the subset")
        if account.people < rules.min_count:
            raise StrategyError(f"all sites together have fewer than {rules.min_count} people")

        # The checksums have no variance only if all are equal.
        checksums, squares, *flags = totals["rows.checks"].tolist()
        if account.sites > 1 and account.sites * squares == checksums**2:
            raise StrategyError(
                "all sites have the same rows; give each its own table, as in table: "
                "site-{index}.csv"
            )
        self._site_warnings = [
            f"at {sites} of {count(account.all_sites, 'site')}, {warning}"
            for warning, sites in zip(self.possible_warnings, flags, strict=True)
            if sites
        ]

    def publish(self, result: AnalysisResult, files: dict[str, bytes | str]) -> Done:
        """Add the account and the sites' warnings to a result, and write it to ``files``."""
        if self.parameters.get("subset"):
            result.title += f", where {self.parameters['subset']}"
        result.title = self._title or result.title
        for name, variable in self.codebook.derived.items():
            if name in self.columns:
                result.methods += f" {variable.label or name} was defined as {variable.value}."
        result.analysis = self.name
        result.parameters = self.parameters
        result.account = self.account
        result.warnings = [*self._site_warnings, *result.warnings]
        files[RESULT_FILE] = result.model_dump_json()
        if result.fit:
            files[FIT_FILE] = result.fit.model_dump_json(exclude_none=True)
        for name, table in result.tables.items():
            files[f"{name}.csv"] = table.to_csv()
        for name, table in result.private_tables.items():
            files[name + PRIVATE_SUFFIX] = table.to_csv()
        sentences = [f"{result.title}: {self.account}"]
        sentences += [f"Warning: {warning}" for warning in result.warnings]
        return Done(result.model, ". ".join(sentences), evaluate=False)
