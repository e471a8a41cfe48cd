"""Keep each folder with its worker when a run goes on: a worker's state belongs to its data."""

from __future__ import annotations

from pathlib import Path

from fedcore._util.files.data_path import split_paths
from fedcore.jobs.local.environment import DATA_VARIABLE
from fedcore.jobs.local.launch import read_launch


def keep_owners(folders: list[Path], run_dir: Path) -> list[Path]:
    """Return the data of each worker by index, given that of a run's earlier start.

    New folders come after the known ones. The last of those may be left out; they stay in the
    result, so that no other folder ever gets their workers' state.

    Raises
    ------
    ValueError
        A folder is left out that is not among the last.
    """
    launch = read_launch(run_dir)
    if launch is None or not launch.environment.get(DATA_VARIABLE):
        return folders
    earlier = split_paths(Path(launch.directory, launch.environment[DATA_VARIABLE]))
    successors = [_find_successor(folder, folders, earlier) for folder in earlier]
    # Workers that have shared one path have no folder of their own.
    if len(earlier) == 1 and successors == [None]:
        return folders

    kept = [now or before for now, before in zip(successors, earlier, strict=True)]
    ordered = kept + [folder for folder in folders if folder not in kept]
    for index, folder in enumerate(ordered[: len(folders)]):
        if folder not in folders:
            raise ValueError(
                f"worker-{index} of {run_dir} has the state of {folder}, which is now left out; "
                "add it again, or start a new run from this one's model with "
                "spec.task.initialWeights"
            )
    return ordered


def _find_successor(folder: Path, folders: list[Path], earlier: list[Path]) -> Path | None:
    """Return the same folder, or the one that it has become if the data was moved."""
    if folder in folders:
        return folder
    # In north/train and south/train, it takes two names to tell the folders apart.
    for depth in range(1, len(folder.parts)):
        ending = folder.parts[-depth:]
        if sum(other.parts[-depth:] == ending for other in earlier) == 1:
            moved = [new for new in folders if new.parts[-depth:] == ending and new not in earlier]
            return moved[0] if len(moved) == 1 else None
    return None
