"""Let a script's own code save a global model, in the format that its library loads.

The script runs in a copy of its project, as at a worker that starts when the job is already over:
its loop loads the model and ends at once. The files that it writes are the export.
"""

from __future__ import annotations

import filecmp
import os
import shutil
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

from fedcore._util.text import first_names
from fedcore.aggregation.tensors.compiled_names import with_own_names
from fedcore.aggregation.tensors.errors import WeightsFormatError
from fedcore.aggregation.tensors.weights_file import WeightsFile
from fedcore.engine.welcome import make_welcome
from fedcore.integrations.scripts.checks.saved_models import contains_marker
from fedcore.integrations.scripts.project_copy import copy_project, stamp_files, writable_folders
from fedcore.integrations.scripts.script_side.model import find_mismatch
from fedcore.integrations.scripts.worker_side.task import ScriptTask
from fedcore.protocol.agreed_values import AgreedValues, describe_difference
from fedcore.protocol.sums import parse_totals
from fedcore.runs.agreed_values import read_agreed_values
from fedcore.tasks.context import Context, context_arguments
from fedcore.tasks.errors import TaskRefusedError, TaskSetupError
from fedcore.tasks.sums import Sums, look_up

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from fedcore.integrations.scripts.export.check import ExportedModel
    from fedcore.spec import Spec
    from fedcore.tasks.task import Weights

_MAX_NAMES = 5
_MIN_BITS = 2
"""Files with fewer bits for each weight are not even a quantized model."""
_NO_MODELS = {".csv", ".html", ".jpg", ".jsonl", ".log", ".md", ".pdf", ".png", ".txt", ".yaml"}
"""The endings of logs and pictures."""
_BEFORE_THE_LOOP = (
    "the script runs up to its loop as at a site, so it needs its packages, and stand-in data with "
    "the same columns and classes; pass that with --data, or change the script's arguments with "
    "--set 'spec.task.script.args=[...]'"
)
_AFTER_THE_LOOP = (
    "the loop does not run in an export, so the code after it cannot rely on its variables, "
    "history or checkpoints; give those a value before the loop, or remove what uses them"
)


class ExportError(ValueError):
    """The script has not saved the global model."""


class ScriptExport(NamedTuple):
    """The result of an export. The paths are relative to its folder."""

    files: list[str]
    with_global_model: list[str]
    """Those in which a sample of the global weights was found."""
    remarks: list[str]
    """Lines that start with ``warning:`` or ``note:``."""
    sums: list[str]
    """The names of the sums across sites whose totals are stored with the model."""


def export_script(
    spec: Spec, project: Path, model: Path, data: Path | None, folder: Path
) -> ScriptExport:
    """Run a job's script without training, and put the files that it writes into a folder.

    Parameters
    ----------
    spec : Spec
        The script runs with the arguments of its first worker.
    project : Path
        The folder with the script. It is not modified.
    model : Path
        The file with the global model.
    data : Path or None
        The value of ``{data}``.
    folder : Path
        A new or empty folder, which gets no file unless the script succeeds.

    Raises
    ------
    ExportError
        The script fails, changes the global model, or does not save it.
    OSError
        A file cannot be read or written.
    """
    try:
        file = WeightsFile(bytearray(model.read_bytes()))
        weights = file.tensors()
        totals = parse_totals(file.layout.totals)
    except (WeightsFormatError, ValueError) as error:
        raise ExportError(f"{model} is damaged, or is not a model of FedCore") from error
    with TemporaryDirectory(prefix="fedcore-export-") as temporary:
        # 1. Run the script up to its loop, and then from there with the global model.
        state_dir = Path(temporary)
        sums = Sums(partial(look_up, totals))
        context = replace(_first_workers_context(spec, data, state_dir), sums=sums)
        with _explaining(_BEFORE_THE_LOOP):
            copy = copy_project(project, state_dir, data)
            as_copied = stamp_files(state_dir)
            writable = writable_folders(project, state_dir)
            task = ScriptTask(copy, spec.task.worker_entrypoint, context, export_to=writable)
        _check_agreed_values(task, read_agreed_values(model, file.layout))
        before_loading = stamp_files(state_dir)
        exported = _finish(task, weights)
        at_end = stamp_files(state_dir)
        written = [path for path in at_end if at_end[path] != as_copied.get(path)]
        saved = [path for path in at_end if at_end[path] != before_loading.get(path)]

        # 2. Look for the global weights in its files, and for the untrained ones.
        trained = [path for path in saved if contains_marker(path, exported.global_marker)]
        untrained = [path for path in written if contains_marker(path, exported.initial_marker)]
        if not trained:
            old_files = at_end.keys() - written
            candidates = [path for path in saved if _may_be_new_model(path, old_files)]
            _check_may_have_model(candidates, untrained, weights, exported)

        # 3. Hand them over. The script may have written to a path such as ../output.
        root = Path(os.path.commonpath([copy, *written]))
        _move(written, root, folder)

    def names(paths: Collection[Path]) -> list[str]:
        return sorted(str(path.relative_to(root)) for path in paths)

    remarks = _remarks(exported, names(trained), names(untrained))
    return ScriptExport(names(written), names(trained), list(remarks), list(totals))


def _first_workers_context(spec: Spec, data: Path | None, state_dir: Path) -> Context:
    """Return the context that worker 0 of the job would give the script."""
    welcome = make_welcome(spec, run_id="")
    if data is None and "{data}" in welcome.parameters.get("args", ""):
        raise ExportError(
            "the script loads data before it builds the model; pass --data with a few stand-in "
            "records that have the same columns and classes as the sites' data"
        )
    return Context(**context_arguments(welcome), data_dir=data, state_dir=state_dir)


def _check_agreed_values(task: ScriptTask, of_model: AgreedValues) -> None:
    """Raise `ExportError` if the script would save the model with other classes than its own."""
    of_script = AgreedValues.of_worker(task.fingerprint(), task.fedcore_agreed())
    name = of_model.find_difference(of_script)
    if name is not None:
        raise ExportError(describe_difference(name, of_model, of_script, "the script"))


def _finish(task: ScriptTask, weights: Weights) -> ExportedModel:
    own = task.initial_weights(seed=0)
    weights = with_own_names(weights, own)
    mismatch = find_mismatch(own, weights)
    if mismatch is not None:
        raise ExportError(
            f"the script's model and the global model differ in the tensor {mismatch!r}; use the "
            "job's code, and stand-in data with all of the sites' columns and classes"
        )
    with _explaining(_AFTER_THE_LOOP):
        task.finish(weights)
    assert task.exported is not None
    return task.exported


@contextmanager
def _explaining(advice: str) -> Iterator[None]:
    try:
        yield
    except TaskRefusedError as error:  # it has its own advice
        raise ExportError(str(error)) from None
    except TaskSetupError as error:
        raise ExportError(f"{error}\n{advice}") from None


def _may_be_new_model(file: Path, old_files: Collection[Path]) -> bool:
    if file.suffix in _NO_MODELS or "tfevents" in file.name:
        return False
    # The script may copy the "best" checkpoint of an earlier run.
    return not any(filecmp.cmp(file, old, shallow=False) for old in old_files)


def _check_may_have_model(
    saved: Collection[Path], untrained: Collection[Path], weights: Weights, exported: ExportedModel
) -> None:
    """Raise `ExportError` unless a saved file may hold the global model in a converted form."""
    advice = f"add a line such as this one at the end of the training:\n    {exported.saving_line}"
    if any(path in untrained for path in saved):
        raise ExportError(
            "the script saves an untrained copy of the model, such as a moving average or the "
            f'"best" weights, instead of the one that it has federated; {advice}'
        )
    saved_bits = 8 * sum(path.stat().st_size for path in saved)
    if saved_bits < _MIN_BITS * sum(array.size for array in weights.values()):
        raise ExportError(f"the script saves no model after its loop; {advice}")


def _move(files: Collection[Path], root: Path, folder: Path) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=folder.parent, prefix=".export-") as temporary:
        partial = Path(temporary, "model")
        for file in files:
            target = partial / file.relative_to(root)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(file, target)
        # The folder may be the working directory, which cannot be replaced.
        folder.mkdir(exist_ok=True)
        for path in list(partial.iterdir()):
            shutil.move(path, folder)


def _remarks(
    exported: ExportedModel, trained_files: list[str], untrained_files: list[str]
) -> Iterator[str]:
    if not trained_files:
        yield (
            "warning: the global weights were not found in these files; unless the script "
            f"converts, merges or compresses them, add {exported.saving_line} after its loop"
        )
    for file in sorted(set(trained_files) & set(untrained_files)):
        yield (
            f"warning: {file} also has weights from before the loop, such as a moving average or "
            "a pretrained copy; load only the entry of the model that the script has federated"
        )
    only_untrained = [file for file in untrained_files if file not in trained_files]
    if only_untrained:
        yield (
            f"warning: there are untrained weights in {first_names(only_untrained, _MAX_NAMES)}, "
            "such as a moving average or a checkpoint from before the loop; do not use those"
        )
    if exported.personal:
        yield (
            "warning: these tensors stayed at the sites, and are untrained here: "
            f"{first_names(exported.personal, _MAX_NAMES)}"
        )
    if exported.frozen:
        yield (
            "note: these frozen tensors are not in the global model, so the script must create "
            f"them here as it did at the sites: {first_names(exported.frozen, _MAX_NAMES)}"
        )
