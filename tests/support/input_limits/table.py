"""All limits, by the first cell of their row."""

from __future__ import annotations

from fedcore._util.installation import locate_extension

from . import calls, job_files, models, projects, reports

LIMITS = job_files.LIMITS | projects.LIMITS | calls.LIMITS | models.LIMITS | reports.LIMITS
if locate_extension() is not None:
    from . import studies

    LIMITS |= studies.LIMITS
