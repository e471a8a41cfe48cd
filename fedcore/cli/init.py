"""``fedcore init``: create a project from one of the ``templates``.

A template is a folder with a job that runs out of the box. The project gets its files, and those of
``templates/common``, in which ``$name``, ``$version`` and ``$dependencies`` are replaced.
"""

from __future__ import annotations

import ast
import json
import re
import shlex
import unicodedata
from pathlib import Path
from string import Template

from fedcore.cli.error_output import fail
from fedcore.extension import find_extension

DEFAULT = "pytorch"
TRAINERS_HINT = (
    "A Hugging Face, Lightning or Keras script needs no template. Add `import fedcore`, and call "
    "`fedcore.federate(trainer)`, or in Keras `fedcore.federate(model)`, before it trains. See "
    "docs/guides/scripts.md, and examples/scripts for whole scripts."
)
_NAME_CHARS = 45
_FOLDER = Path(__file__).parent / "templates"
_SCRIPT_CALL = re.compile(rb"\bfedcore\.(epochs|federate|sync)\(")
_JOB_OF_A_SCRIPT = """\
# Run it on this computer with `fedcore run`, or on a cluster with `kubectl fedjob submit .`
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata:
  name: $name
spec:
  rounds: 10
  task:
    script:
      path: $path
      # {data} is the worker's own folder of `fedcore run --data 'hospitals/*'`, and {epochs} is the
      # length of the whole job. For example: [--data-dir, "{data}", --epochs, "{epochs}"]
      args: []
  workers:
    replicas: 3
"""
_MODEL_ROWS = (
    "| `model.py` | the network and its preprocessing |\n"
    "| `predict.py` | applies a trained model to images |\n"
)
_TABLES_ROW = (
    "| `site-*.csv` | a made-up table for each site; replace them with your own, and edit the "
    "parameters in `job.yaml` |"
)


def templates() -> dict[str, str]:
    """Return each template's description by name, with the default template first."""
    folders = find_templates().values()
    # The code describes a template. One with a built-in task has only its job file.
    files = [_find_main_file(folder) for folder in folders]
    return {path.parent.name: _description(path) for path in files}


def find_templates() -> dict[str, Path]:
    """Return each template's folder by name: the default first, and those of studies last."""
    jobs = sorted(_FOLDER.glob("*/job.yaml"), key=lambda path: (path.parent.name != DEFAULT, path))
    extension = find_extension()
    if extension is not None:
        jobs += sorted(extension.templates.glob("*/job.yaml"))
    return {job.parent.name: job.parent for job in jobs}


def _find_main_file(folder: Path) -> Path:
    files = (folder / name for name in ("train.py", "task.py", "job.yaml"))
    return next(file for file in files if file.exists())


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
    """Return a valid name for the job in a folder: ``my-project`` for ``My_Project``."""
    # Separate accents from their letters, and drop them.
    decomposed = unicodedata.normalize("NFKD", folder)
    letters = "".join(sign for sign in decomposed if not unicodedata.combining(sign))
    name = "-".join(re.findall("[a-z0-9]+", letters.lower()))
    if not name[:1].isalpha():
        name = f"job-{name}"
    return name[:_NAME_CHARS].rstrip("-")


def init(path: str, directory: Path, template: str = DEFAULT) -> int:
    """Create the project ``directory / path``, and print how to run it.

    The job is named after its folder. Return the exit code: 0, 1 if the files cannot be written, 2
    if the template is unknown or the folder has other than hidden files. A folder with a training
    script but without a job.yaml gets only that file, unless another template is chosen.
    """
    if not path:
        return fail('the path is empty; use "." for the current directory')
    descriptions = templates()
    if template not in descriptions:
        listing = "\n".join(f"  {name:<16}{text}" for name, text in descriptions.items())
        return fail(
            f'unknown template "{template}"; available templates:\n{listing}\n{TRAINERS_HINT}'
        )

    project = directory / path
    try:
        if project.exists() and not project.is_dir():
            return fail(f"{project} exists and is not a directory")
        script = _find_script(project) if template == DEFAULT else None
        if script is not None and not (project / "job.yaml").exists():
            _add_job_file(project, script)
            return 0
        files = _files(job_name(project.resolve().name), template)
        project.mkdir(parents=True, exist_ok=True)
        for entry in project.iterdir():
            # Hidden files such as .git may be there, unless one would be overwritten.
            if entry.name in files or not entry.name.startswith("."):
                return fail(f"{project} exists and is not empty; choose another name")
        for file, text in files.items():
            (project / file).write_text(text, encoding="utf-8")
    except OSError as error:
        return fail(f"cannot write the project {project}: {error.strerror or error}", 1)

    print(f"created {project}: {', '.join(files)}")
    _print_next_steps(project, template, files)
    return 0


def _find_script(project: Path) -> Path | None:
    """Return the script in a folder that uses FedCore, if only one does, or else its train.py."""
    scripts = [file for file in project.glob("*.py") if file.is_file()]
    federated = [file for file in scripts if _SCRIPT_CALL.search(file.read_bytes())]
    if len(federated) == 1:
        return federated[0]
    return next((file for file in scripts if file.name == "train.py"), None)


def _add_job_file(project: Path, script: Path) -> None:
    """Write a job.yaml for a script of the user's, and print how to go on."""
    name = job_name(project.resolve().name)
    text = Template(_JOB_OF_A_SCRIPT).substitute(
        name=json.dumps(name), path=json.dumps(script.name)
    )
    with (project / "job.yaml").open("x", encoding="utf-8") as file:
        file.write(text)
    print(f"created {project / 'job.yaml'} for {script.name}; put the script's arguments there")
    if not _SCRIPT_CALL.search(script.read_bytes()):
        print(f"note: {script.name} needs a few changed lines; see docs/guides/scripts.md")
    print(f"next: {shlex.join(['fedcore', 'run', str(project)])}")


def _print_next_steps(project: Path, template: str, files: dict[str, str]) -> None:
    command = shlex.join(["fedcore", "run", str(project)])
    installation = ""
    if _missing(files.get("requirements.txt", "")):
        requirements = shlex.quote(str(project / "requirements.txt"))
        installation = f"pip install -r {requirements} && "
        if template == DEFAULT:
            print("note: this project needs PyTorch; for one that does not, use -t numpy")
    if template == DEFAULT:
        print(f"with a folder of images for each worker: {command} --data 'hospitals/*'")
    print(f"next: {installation}{command}")


def _files(name: str, template: str) -> dict[str, str]:
    """Return the texts of a project's files, by their names."""
    from fedcore.spec.loading import plain_type

    # Copy the template, and name its job. A name such as "true" needs quotes.
    paths = sorted(find_templates()[template].iterdir())
    files = {path.name: path.read_text(encoding="utf-8") for path in paths if path.is_file()}
    scalar = name if plain_type(name) == "str" else json.dumps(name)
    files["job.yaml"] = files["job.yaml"].replace(f"name: {template}\n", f"name: {scalar}\n", 1)

    # Add the files that all projects have.
    requirements = files.get("requirements.txt", "").splitlines()
    values = {"name": name, "dependencies": json.dumps(requirements)}
    own_readme = files.get("README.md")
    for path in sorted((_FOLDER / "common").iterdir()):
        files[path.stem] = Template(path.read_text(encoding="utf-8")).substitute(values)
    if own_readme is not None:  # it continues the common one
        files["README.md"] += f"\n{own_readme}"

    return files | {"README.md": _adapt_readme(files)}


def _adapt_readme(files: dict[str, str]) -> str:
    """Return the README, which is written for a task.py, for a project with these files."""
    readme = files["README.md"]
    if "train.py" in files:  # a script
        readme = readme.replace("task.py", "train.py")
        if "model.py" in files:
            readme = readme.replace(
                "| `train.py` | data, model and", f"{_MODEL_ROWS}| `train.py` | data and"
            )
    elif "task.py" not in files:  # a built-in task, which reads tables
        readme = re.sub(r"(?m)^\| `task.py` .*", _TABLES_ROW, readme)
        readme = readme.replace("`task.py`", "the task")
    return readme


def _missing(requirements: str) -> bool:
    """Return whether any package in a requirements.txt is missing."""
    from importlib.metadata import PackageNotFoundError, distribution

    try:
        for name in re.findall(r"^[\w.-]+", requirements, re.MULTILINE):
            distribution(name)
    except PackageNotFoundError:
        return True
    return False
