"""What the calls of a `fedcore_studies.Study` return."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self

import polars as pl

from fedcore._util.files.csv_text import as_cell
from fedcore.protocol.run_files import MODEL, PRIVATE_SUFFIX, RESULTS
from fedcore.reporting.html_page import render_template
from fedcore.reporting.strategy_files import printed_tables
from fedcore.reporting.views.terminal import align
from fedcore_studies.analyses.study_report.results import draw_figures, result_section

if TYPE_CHECKING:
    from pathlib import Path

    import pandas as pd
    from matplotlib.figure import Figure

    from fedcore_studies.analyses.base.result import AnalysisResult


class StudyResult:
    """The result of an analysis. It renders in a notebook, and prints as text.

    Attributes
    ----------
    run_dir : Path
        The files of its job.
    account : RowAccount or None
        What has become of the rows: ``used``, ``people``, ``incomplete`` and so on.
    warnings : list of str
    methods : str
        A paragraph for a paper.
    """

    def __init__(self, run_dir: Path, result: AnalysisResult) -> None:
        self.run_dir = run_dir
        self.account = result.account
        self.warnings = result.warnings
        self.methods = result.methods
        self._result = result

    def summary(self) -> Self:
        """Return the result itself, which displays as its summary."""
        return self

    def to_pandas(self, table: str | None = None) -> pd.DataFrame:
        """Return a table by name, with all digits. By default, return the main one."""
        import pandas as pd  # nothing else in FedCore needs it

        tables = self._result.tables
        name = table or next(iter(tables))
        if name not in tables:
            raise KeyError(f"there is no table {name}; choose from {', '.join(tables)}")
        return _for_r(pd.DataFrame(tables[name].rows, columns=tables[name].head))

    def figures(self) -> dict[str, Figure]:
        """Draw the matplotlib figures, and return them by name."""
        return draw_figures(self._result)

    def predict(self, table: pd.DataFrame | pl.DataFrame | dict[str, Any]) -> pd.DataFrame:
        """Apply the fitted model to rows that follow the codebook, and return its outputs."""
        import pandas as pd

        from fedcore_studies.analyses.prediction import load_model

        if isinstance(table, pl.DataFrame):
            table = table.to_dict(as_series=False)
        rows = pd.DataFrame(table)
        # Lists need no pyarrow, which a direct conversion would.
        columns = rows.astype(object).where(rows.notna(), None).to_dict("list")
        outputs = load_model(self.run_dir / MODEL).predict(pl.DataFrame(columns, strict=False))
        return _for_r(pd.DataFrame(outputs.to_dict(as_series=False), index=rows.index))

    def __repr__(self) -> str:
        lines = [self._result.title, str(self.account or "")]
        lines += [f"Warning: {warning}" for warning in self.warnings]
        for table in printed_tables(self._result.model_dump()):
            lines += [f"\n{table.title}", align([table.head, *table.rows]), table.note]
        return "\n".join(filter(None, lines))

    def _repr_html_(self) -> str:
        template = "analyses/study_report/templates/notebook.html.j2"
        return render_template(template, section=result_section(self._result), account=self.account)


class StudyFit(StudyResult):
    """A fitted regression, with the names of statsmodels. Everything is indexed by term."""

    @property
    def params(self) -> pd.Series:
        """The coefficients."""
        return self._coefficients()["coefficient"]

    @property
    def bse(self) -> pd.Series:
        """Their standard errors."""
        return self._coefficients()["std_error"]

    @property
    def pvalues(self) -> pd.Series:
        """Their two-sided p-values."""
        return self._coefficients()["p_value"]

    @property
    def nobs(self) -> int:
        """The number of rows that were used."""
        assert self.account is not None
        return self.account.used

    def conf_int(self) -> pd.DataFrame:
        """Return the limits in the columns 0 and 1, at the ``confidence`` of the call."""
        return self._coefficients()[["ci_low", "ci_high"]].set_axis([0, 1], axis="columns")

    def cov_params(self) -> pd.DataFrame:
        """Return the covariance of the coefficients. Raise KeyError for a fit with ``ridge``.

        Do not publish or share it: its inverse can give the exact values of individuals. Sites
        do not receive it.
        """
        import pandas as pd

        if "std_error" not in self._coefficients():
            raise KeyError("a fit with a ridge penalty has no covariance")
        file = self.run_dir / RESULTS / f"covariance{PRIVATE_SUFFIX}"
        table = pd.read_csv(file, index_col=0, na_filter=False, float_precision="round_trip")
        terms = self.to_pandas("coefficients")["term"]
        table = table.rename(index={as_cell(term): term for term in terms})
        table.columns = list(table.index)  # pandas would rename a variable that is called "term"
        return _for_r(table)

    def _coefficients(self) -> pd.DataFrame:
        return _for_r(self.to_pandas("coefficients").set_index("term"))


def _for_r(frame: pd.DataFrame) -> pd.DataFrame:
    """Choose dtypes that reticulate turns into vectors.

    With pyarrow installed, reticulate 1.46 leaves a text column of pandas 3 unconverted, and drops
    a text index.
    """
    for position, (_, column) in enumerate(frame.items()):
        if column.isna().all():
            frame.isetitem(position, column.astype(float))
        elif column.dtype.kind == "O":
            frame.isetitem(position, column.astype(object))
    if frame.index.dtype.kind == "O":
        frame.index = frame.index.astype(object)
    frame.columns = frame.columns.astype(object)
    return frame
