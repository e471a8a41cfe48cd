"""``fedcore init``: create a project from one of the ``templates``.

A template is a folder with a job that runs out of the box. The project gets its files, and those of
``templates/common``, in which ``$name``, ``$version`` and ``$dependencies`` are replaced.
"""

from __future__ import annotations

import ast
import json
import re
import shlex
import sys
import unicodedata
from pathlib import Path
from string import Template

from fedcore.version import RELEASE

DEFAULT = "numpy"
TRAINERS_HINT = (
    "A Hugging Face, Lightning or Keras script needs no template. Add `import fedcore`, and call "
    "`fedcore.federate(trainer)`, or in Keras `fedcore.federate(model)`, before it trains. See "
    "docs/guides/scripts.md, and examples/scripts for whole scripts."
)
_NAME_CHARS = 45
_FOLDER = Path(__file__).parent / "templates"
_COPY_TABLES = (
    "# The made-up tables. Mount real data instead of copying it into an image.\n"
    "COPY *.csv /opt/data/\nENV FEDCORE_DATA=/opt/data\n"
)
_TABLES_ROW = (
    "| `site-*.csv` | a made-up table for each site; replace them with your own, and edit the "
    "parameters in `job.yaml` |"
)


def templates() -> dict[str, str]:
    """Return each template's description by name, with the default template first."""
    jobs = sorted(_FOLDER.glob("*/job.yaml"), key=lambda path: (path.parent.name != DEFAULT, path))
    files = [next(job.parent.glob("*.py"), job) for job in jobs]
    return {path.parent.name: _description(path) for path in files}


def _description(file: Path) -> str:
    """Return the first paragraph of a module's docstring, or the first comment of a job file."""
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".py":
        docstring = ast.get_docstring(ast.parse(text)) or ""
        summary = docstring.partition("\n\n")[0]
    else:
        summary = text.partition("\n")[0].removeprefix("#")
    return " ".join(summary.split()).removesuffix(".")


def job_name(folder: str) -> str:
    """Return a name for the job and the package in a folder, such as ``my-project`` for
    ``My_Project``.
    """
    letters = "".join(
        sign for sign in unicodedata.normalize("NFKD", folder) if not unicodedata.combining(sign)
    )
    name = "-".join(re.findall("[a-z0-9]+", letters.lower()))
    return (name if name[:1].isalpha() else f"job-{name}")[:_NAME_CHARS].rstrip("-")


def init(path: str, directory: Path, template: str = DEFAULT) -> int:
    """Create the project ``directory / path`` and print how to run it. The job is named after its
    folder.

    Return the exit code: 0, 1 if the files cannot be written, 2 if the template is unknown or the
    folder has other than hidden files.
    """
    if not path:
        return _refuse('the path is empty; use "." for the current directory', 2)
    known = templates()
    if template not in known:
        listing = [f"  {name:<16}{description}" for name, description in known.items()]
        return _refuse(
            "\n".join(
                [f'unknown template "{template}"; available templates:', *listing, TRAINERS_HINT]
            ),
            2,
        )
    project = directory / path
    try:
        if project.exists() and not project.is_dir():
            return _refuse(f"{project} exists and is not a directory", 2)
        files = _files(job_name(project.resolve().name), template)
        if project.is_dir() and any(
            one.name in files or not one.name.startswith(".") for one in project.iterdir()
        ):
            return _refuse(f"{project} exists and is not empty; choose another name", 2)
        project.mkdir(parents=True, exist_ok=True)
        for file, text in files.items():
            (project / file).write_text(text, encoding="utf-8")
    except OSError as error:
        return _refuse(f"cannot write the project {project}: {error.strerror or error}", 1)
    print(f"created {project}: {', '.join(files)}")
    requirements, job = (
        shlex.quote(str(project / name)) for name in ("requirements.txt", "job.yaml")
    )
    install = (
        f"pip install -r {requirements} && " if _missing(files.get("requirements.txt", "")) else ""
    )
    print(f"next: {install}fedcore run {job}")
    return 0


def _files(name: str, template: str) -> dict[str, str]:
    """Return the texts of a project's files, by their names."""
    from fedcore.spec.loading import plain_type

    own = sorted(path for path in (_FOLDER / template).iterdir() if path.is_file())
    files = {path.name: path.read_text(encoding="utf-8") for path in own}
    scalar = name if plain_type(name) == "str" else json.dumps(name)
    files["job.yaml"] = files["job.yaml"].replace(f"name: {template}\n", f"name: {scalar}\n", 1)
    values = {
        "name": name,
        "version": RELEASE,
        "dependencies": json.dumps(files.get("requirements.txt", "").splitlines()),
    }
    for path in sorted((_FOLDER / "common").iterdir()):
        files[path.stem] = Template(path.read_text(encoding="utf-8")).substitute(values)
    if "requirements.txt" in files:
        files["Dockerfile"] = re.sub(
            r"^# (?=USER|COPY|RUN)", "", files["Dockerfile"], flags=re.MULTILINE
        )
    if "train.py" in files:  # a script
        files |= {
            name: files[name].replace("task.py", "train.py") for name in ("Dockerfile", "README.md")
        }
    elif "task.py" not in files:  # a built-in task, which reads tables
        files["Dockerfile"] = (
            files["Dockerfile"]
            .replace("task.py needs", "the task needs")
            .partition("COPY task.py")[0]
            + _COPY_TABLES
        )
        files["README.md"] = re.sub(
            r"^\| `task.py` .*", _TABLES_ROW, files["README.md"], flags=re.MULTILINE
        ).replace("`task.py`", "the task")
    elif "site-{index}.csv" in files["job.yaml"]:
        files["Dockerfile"] += _COPY_TABLES
    return files


def _missing(requirements: str) -> bool:
    """Return whether any package in a requirements.txt is missing."""
    from importlib.metadata import PackageNotFoundError, distribution

    try:
        for name in re.findall(r"^[\w.-]+", requirements, re.MULTILINE):
            distribution(name)
    except PackageNotFoundError:
        return True
    return False


def _refuse(message: str, exit_code: int) -> int:
    print(f"error: {message}", file=sys.stderr)
    return exit_code
