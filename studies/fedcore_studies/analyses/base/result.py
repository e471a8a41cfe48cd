"""The result of an analysis. Notebooks, reports and figures are all made from it."""

from __future__ import annotations

from typing import Any

from pydantic import BaseModel, ConfigDict, Field

from fedcore._util.files.csv_text import format_csv
from fedcore_studies.analyses.base.account import RowAccount  # noqa: TC001 - pydantic reads the annotations

RESULT_FILE = "result.json"
FIT_FILE = "fit.json"


class ResultTable(BaseModel):
    """A table whose numbers have all their digits. None is an empty cell."""

    model_config = ConfigDict(ser_json_inf_nan="constants")

    title: str
    head: list[str]
    rows: list[list[int | float | str | None]]
    notes: list[str] = []
    is_printed: bool = True
    """False for a table that only a figure or a program needs."""

    def column(self, name: str) -> list[Any]:
        """Return the cells below a heading."""
        position = self.head.index(name)
        return [row[position] for row in self.rows]

    def to_csv(self) -> str:
        """Return the head and the rows as CSV."""
        return format_csv([self.head, *self.rows])


class AnalysisResult(BaseModel):
    """What `Analysis.run` returns, and `RESULT_FILE` holds."""

    model_config = ConfigDict(ser_json_inf_nan="constants")

    title: str
    """Such as ``Logistic regression of Coronary disease``."""
    methods: str
    """A paragraph for a paper's Methods section, without the numbers of rows."""
    tables: dict[str, ResultTable]
    """The main table comes first. Each is also written to ``NAME.csv``."""
    private_tables: dict[str, ResultTable] = Field({}, exclude=True)
    """Tables for the organizer alone. Each is written only to ``NAME.private.csv``."""
    warnings: list[str] = []
    model: dict[str, Any] = Field({}, exclude=True)
    """The arrays of the job's model file, if the analysis has fitted one."""
    fit: BaseModel | None = Field(None, exclude=True)
    """What a later job needs of that model. It is written to `FIT_FILE`."""

    # `Analysis.publish` fills these in.
    analysis: str = ""
    parameters: dict[str, str] = {}
    account: RowAccount | None = None
