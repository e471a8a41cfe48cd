"""Tell whether two runs or two machines have the same code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedcore._util.files.project import project_digest
from fedcore.tasks.code_digest import hash_code

if TYPE_CHECKING:
    from pathlib import Path

    from fedcore.spec import Spec


def identify_code(spec: Spec, job_dir: Path | None) -> str | None:
    """Return a short digest of the project's modules that the task and the strategy import.

    Return None if they cannot be read.
    """
    try:
        digests = hash_code(spec.task.worker_entrypoint, job_dir)
        if spec.strategy is not None:
            digests |= hash_code(spec.strategy.entrypoint, job_dir)
    except ValueError:  # the process that imports them reports it
        return None
    return f"modules={project_digest(digests)[:12]}"
