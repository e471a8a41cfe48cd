"""Exceptions of the tasks. Their messages are for the author of the job or of the task.

Exception
├── ChildTracebackError        holds the frames of an error in a script's process
├── DeclinedError              a client will not answer a strategy's request
├── EntrypointError            the task's entrypoint cannot be imported or called
├── MnistFilesError            the files of the full MNIST dataset are missing or damaged
├── MnistDownloadError         the full MNIST dataset could not be downloaded; a retry may succeed
├── NotPrivateError            a model cannot be trained with differential privacy
├── OutOfMemoryError           a script's accelerator has run out of memory
└── ValueError
    ├── TaskSetupError         a model or dataset does not fit FedCore's task classes
    │   ├── TaskRefusedError   a task or script does something that a job cannot support
    │   │   └── ResumeError    a script cannot go on from a saved state
    │   └── TableError         a table is ambiguous, or does not fit its declared format
    └── InvalidParameterError  a value in `spec.task.parameters` is not allowed
        └── UnknownParameterError  the task declares no parameter of that name
"""

from __future__ import annotations

import sysconfig
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from fedcore._util.installation import list_own_packages

_OUT_OF_MEMORY = ("MPS backend out of memory", "CUDA error: out of memory", "RESOURCE_EXHAUSTED")


class ChildTracebackError(Exception):
    """Stands for an error of another process. Its text is the `format_frames` of that error."""


class DeclinedError(Exception):
    """Raise this in a method that a strategy calls, to refuse the request.

    A typical reason is that the answer would reveal records.

    If the round needs this client, the job ends and names it. A site keeps the message in its own
    log; other workers send it too.
    """


class OutOfMemoryError(Exception):
    """Stands for the error of a library in a script's process; see `is_out_of_device_memory`."""


class EntrypointError(Exception):
    """The entrypoint cannot be used. The job is invalid: restarting the worker does not help.

    Parameters
    ----------
    message : str
        What is wrong.
    detail : str
        Text of the error that the user's module raised. It may contain data, so only the worker's
        own log has it.
    """

    def __init__(self, message: str, detail: str = "") -> None:
        self.message = message
        self.detail = detail
        super().__init__(f"{message}: {detail}" if detail else message)


class InvalidParameterError(ValueError):
    """A task does not know a parameter or does not accept its value.

    The job is invalid: restarting the worker does not help.

    Parameters
    ----------
    name : str
        The parameter, as in ``spec.task.parameters``.
    value : str
        Its value in the job.
    allowed : str
        The values that are allowed, as a phrase: "a number above 0".
    problem : str or None
        What is wrong, if it is more than a value that is not allowed.
    """

    def __init__(self, name: str, value: str, allowed: str, problem: str | None = None) -> None:
        self.name = name
        self.value = value
        self.allowed = allowed
        problem = problem or f"{value!r} is not allowed"
        self.explanation = f"{problem}; allowed: {allowed}"
        super().__init__(f"spec.task.parameters.{name}: {self.explanation}")


class UnknownParameterError(InvalidParameterError):
    """A job sets a parameter that its task does not declare."""


@dataclass(frozen=True, slots=True)
class EntrypointProblem:
    """What is wrong with the entrypoint of a task or a strategy, or with a parameter of it."""

    message: str
    parameter: str | None = None
    section: Literal["task", "strategy"] = "task"
    """The section of the spec that has the parameter."""

    def describe(self, within: str | None = None) -> str:
        """Return the message, after the parameter's path in the job or ``within`` a section."""
        if self.parameter is None:
            return self.message
        if within == self.section:
            return f"parameters.{self.parameter}: {self.message}"
        return f"spec.{self.section}.parameters.{self.parameter}: {self.message}"


class TaskSetupError(ValueError):
    """A model or dataset does not fit FedCore's task classes.

    Parameters
    ----------
    message : str
        What is wrong. It is sent to the coordinator, so it may give names, dtypes and shapes of
        tensors, but no values.
    detail : str
        More information, for the worker's own log.
    """

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(f"{message}: {detail}" if detail else message)
        self.message = message
        self.detail = detail


class TaskRefusedError(TaskSetupError):
    """A task or script does something that a job cannot support.

    The job is invalid: restarting the worker does not help.
    """


class ResumeError(TaskRefusedError):
    """A script cannot go on from a saved state as if it had never left it.

    Its worker first tries a new process, and the state with which the round began.
    """


class TableError(TaskSetupError):
    """A table is ambiguous, or does not fit its declared format.

    Parameters
    ----------
    message : str
        What is wrong. It leaves the site, so it has no values, and gives the position of a column
        instead of its name: if a file has no header, the names may be a record.
    detail : str
        The full explanation, which is shown only at the site.
    """

    def __str__(self) -> str:
        return self.detail


class NotPrivateError(Exception):
    """A model cannot be trained with differential privacy.

    The message says why, and contains no data.
    """


class MnistFilesError(Exception):
    """The files of the full MNIST dataset are missing or damaged; the message names them."""


class MnistDownloadError(Exception):
    """The full MNIST dataset could not be downloaded; a retry may succeed."""


_LIBRARY_FOLDERS = (
    sysconfig.get_path("stdlib"),
    sysconfig.get_path("platstdlib"),
    sysconfig.get_path("purelib"),
    sysconfig.get_path("platlib"),
)


def locate_error(error: BaseException) -> traceback.FrameSummary | None:
    """Return the frame of an error's traceback that `locate_frame` chooses."""
    return locate_frame(traceback.extract_tb(error.__traceback__))


def locate_frame(stack: traceback.StackSummary) -> traceback.FrameSummary | None:
    """Return the innermost frame in the user's own code.

    If there is none, return the innermost frame outside the import system.
    """
    frames = [frame for frame in stack if not frame.filename.startswith("<frozen")]
    own_folders = [f"{folder}/" for folder in list_own_packages().values()]
    for frame in reversed(frames):
        if not frame.filename.startswith((*_LIBRARY_FOLDERS, *own_folders)):
            return frame
    return frames[-1] if frames else None


def is_out_of_device_memory(error: BaseException) -> bool:
    """Return whether PyTorch, TensorFlow, JAX or CuPy has found no room on an accelerator."""
    name = type(error).__name__
    if name in {"OutOfMemoryError", "ResourceExhaustedError"}:
        return True
    # Apple's backend, CUDA's runtime and JAX have no class of their own for it.
    return isinstance(error, RuntimeError) and any(text in str(error) for text in _OUT_OF_MEMORY)


def format_frames(error: BaseException) -> str:
    """Return the tracebacks of an error and of those that have led to it, the earliest first.

    They have types, files and line numbers. Texts, notes and source code may contain data.
    """
    chain: list[BaseException] = []
    origin: BaseException | None = error
    while origin is not None and origin not in chain:
        chain.append(origin)
        context = None if origin.__suppress_context__ else origin.__context__
        origin = origin.__cause__ or context

    parts = []
    for origin in reversed(chain):
        if isinstance(origin, ChildTracebackError):
            parts.append(str(origin))
        elif origin.__traceback__ is not None:
            parts.append("Traceback (most recent call last):\n")
            parts += [
                f'  File "{frame.filename}", line {frame.lineno}, in {frame.name}\n'
                for frame in traceback.extract_tb(origin.__traceback__)
            ]
            parts.append(f"{type(origin).__name__}\n")
    return "".join(parts)


def describe_error(error: BaseException) -> str:
    """Return the type and location of an error, such as ``ValueError at task.py:12 in train``.

    Its text is left out, because that may contain data.
    """
    frame = locate_error(error)
    if frame is None:
        return type(error).__name__
    function = f" in {frame.name}" if frame.name.isidentifier() else ""  # not <module>
    return f"{type(error).__name__} at {Path(frame.filename).name}:{frame.lineno}{function}"
