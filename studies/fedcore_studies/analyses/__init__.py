"""Analyses of the sites' tables, whose results equal those of the pooled rows.

The subpackages ``statistics``, ``regression``, ``boosting`` and ``network`` are the built-in
analyses. ``prediction`` applies their models, and ``study_report`` describes several of them in one
document. All read their data with ``tables``, and so can your own task or script:

- `read_table`: reads a CSV or Parquet file, or a folder of them, in the site's declared format
- `site_table`: returns the path of a worker's table
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

__all__ = ["read_table", "site_table"]

if TYPE_CHECKING:
    from fedcore_studies.analyses.tables import read_table, site_table
else:
    # Imported lazily, because every analysis imports this package first.
    _MODULE_OF = {
        "read_table": "fedcore_studies.analyses.tables",
        "site_table": "fedcore_studies.analyses.tables",
    }

    def __getattr__(name: str) -> Any:
        """Import a module when one of its names is used."""
        if name in _MODULE_OF:
            return getattr(import_module(_MODULE_OF[name]), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
