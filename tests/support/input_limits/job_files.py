"""Job files, overrides and sweeps."""

from __future__ import annotations

import json

from fedcore._util.files import yaml_size
from fedcore.coordinator import job_file
from fedcore.jobs.sweep.settings import MAX_RUNS
from fedcore.spec.literals import MAX_PARAMETER_CHARS
from fedcore.spec.loading.errors import MAX_PROBLEMS
from fedcore.spec.loading.files import MAX_FILE_BYTES
from fedcore.spec.variable_references import MAX_EXPANDED_CHARS

from .cases import Case, Command, FunctionCall, Limit, Repeated

JOB = b"""\
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: case}
spec:
  rounds: 1
  task:
    entrypoint: task:task
  workers:
    replicas: 1
"""
_IN_TEMPLATE = JOB + b"    template:\n      metadata:\n        x: "
_TEMPLATE_DEPTH = 5
_JOB_INPUT = (
    b'{"name":"case","spec":{"rounds":1,"task":{"entrypoint":"a:b"},"workers":{"replicas":1}}'
)
_INPUT_TOO_LARGE = "larger than 4 MiB"
_VALIDATE = Command(["validate", "job.yaml"])
_FILE_TOO_LARGE = "larger than 1 MiB"


def write_project(folder, job=None):
    (folder / "task.py").write_text("def task(context): ...\n")
    (job or Repeated(JOB, b"", 0)).write(folder / "job.yaml")


def _validate(folder, job):
    write_project(folder, job)
    return _VALIDATE


def _long_file(folder, size):
    return _validate(folder, Repeated.of_size(size, JOB, b"#"))


def _nested(folder, levels):
    lists = max(levels - _TEMPLATE_DEPTH, 1)
    return _validate(folder, Repeated(_IN_TEMPLATE, b"[", lists, b"]" * lists))


def _many_values(folder, values):
    return _validate(folder, Repeated(_IN_TEMPLATE + b"[", b"0,", values, b"]"))


def _aliased(first, size, unit):
    """Return a list in which aliases repeat ``first``, which counts as ``unit``, up to a size."""
    items = [f"&a0 {first}"]
    while unit * 10 <= size:
        level = len(items)
        items.append(f"&a{level} [{f'*a{level - 1},' * 10}]")
        unit *= 10
    items += [f"*a{len(items) - 1}"] * (size // unit)
    return f"[{','.join(items)}]"


def _aliased_values(size):
    return _aliased("0", size, 1)


def _aliased_text(size):
    return _aliased("x" * 1000, size, 1000)


def _in_file(make_value):
    def prepare(folder, size):
        return _validate(folder, Repeated(_IN_TEMPLATE + make_value(size).encode(), b"", 0))

    return prepare


def _in_override(folder, size):
    write_project(folder)
    field = "spec.workers.template.metadata.x"
    return Command([*_VALIDATE.words, "--set", f"{field}={_aliased_text(size)}"])


def _sweep(folder, *words):
    """Return a sweep. A valid one ends where its runs would be planned, because of its seed."""
    write_project(folder)
    return Command(["sweep", ".", "--set", "spec.seed=-1", *words])


def _in_sweep_file(folder, size):
    (folder / "sweep.yaml").write_text(f"a: {{spec.workers.template.x: {_aliased_text(size)}}}")
    return _sweep(folder)


def _in_grid(folder, size):
    return _sweep(folder, "--grid", f"spec.workers.template.x={_aliased_text(size)}")


def _long_sweep_file(folder, size):
    Repeated.of_size(size, b"a: {spec.rounds: 1}\n", b"#").write(folder / "sweep.yaml")
    return _sweep(folder)


def _long_parameter(folder, chars):
    head, _, tail = JOB.partition(b"  workers:")
    return _validate(
        folder, Repeated(head + b"    parameters:\n      a: ", b"x", chars, b"\n  workers:" + tail)
    )


def _referring_variables(folder, chars):
    """Each variable repeats the one before it, and the last few make up the total."""
    values = ["x"]
    lengths = [1]
    while sum(lengths) + 8 * lengths[-1] <= chars:
        values.append(f"$(V{len(values) - 1})" * 8)
        lengths.append(8 * lengths[-1])
    missing = chars - sum(lengths)
    last = ""
    for number, length in reversed(list(enumerate(lengths))):
        times, missing = divmod(missing, length)
        last += f"$(V{number})" * times
    variables = [{"name": f"V{n}", "value": value} for n, value in enumerate([*values, last])]
    return _validate(folder, Repeated(JOB + f"    env: {json.dumps(variables)}".encode(), b"", 0))


def _unknown_fields(folder, fields):
    lines = "".join(f"    field{number}: 1\n" for number in range(fields))
    return _validate(folder, Repeated(JOB + lines.encode(), b"", 0))


def _grid_of_runs(folder, runs):
    words = []
    while runs > 1:
        values = min(runs, 100)
        runs = -(-runs // values)
        listed = ",".join(map(str, range(values)))
        words += ["--grid", f"spec.task.parameters.p{len(words)}={listed}"]
    return _sweep(folder, *(words or ["--grid", "spec.rounds=1"]))


def _many_seeds(folder, seeds):
    return _sweep(folder, "--seeds", f"1-{seeds}")


_TOO_MUCH_TEXT = "more than 1048576 characters once the aliases (*name) are expanded"


def _read_job_input(folder):
    job_file.read_job_input(folder / "job.json")


def _in_job_input(folder, **sections):
    job_input = json.loads(_JOB_INPUT + b"}")
    job_input["spec"] |= sections
    (folder / "job.json").write_text(json.dumps(job_input))
    return FunctionCall(_read_job_input)


def _wrong_categories(folder, errors):
    """Give no variable more categories than it may have."""
    counts = [min(errors - done, 250) for done in range(0, errors, 250)]
    variables = {f"x{number}": {"categories": [0] * count} for number, count in enumerate(counts)}
    return _in_job_input(folder, study={"codebook": {"variables": variables}})


def _empty_sites(folder, sites):
    return _in_job_input(folder, workers={"replicas": 1, "sites": [{}] * sites})


def _long_job_input(folder, size):
    Repeated.of_size(size, _JOB_INPUT, b" ", b"}").write(folder / "job.json")
    return FunctionCall(_read_job_input)


def _many_input_values(folder, values):
    Repeated(_JOB_INPUT + b',"other":[', b"{},", values, b"0]}").write(folder / "job.json")
    return FunctionCall(_read_job_input)


LIMITS = {
    "Size of a file of settings": Limit(
        MAX_FILE_BYTES,
        (
            Case("job.yaml", _long_file, _FILE_TOO_LARGE),
            Case("sweep.yaml", _long_sweep_file, _FILE_TOO_LARGE),
        ),
    ),
    "Nesting in YAML": Limit(
        yaml_size.MAX_DEPTH, (Case("lists", _nested, "nested deeper than 64 levels"),)
    ),
    "Values in YAML": Limit(
        yaml_size.MAX_VALUES,
        (
            Case("a list", _many_values, "more than 100000 values", _FILE_TOO_LARGE, 500_000),
            Case("aliases", _in_file(_aliased_values), "more than 100000 values"),
        ),
    ),
    "Text in YAML": Limit(
        yaml_size.MAX_CHARS,
        (
            Case("job.yaml", _in_file(_aliased_text), _TOO_MUCH_TEXT),
            Case("--set", _in_override, _TOO_MUCH_TEXT),
            Case("sweep.yaml", _in_sweep_file, _TOO_MUCH_TEXT),
            Case("--grid", _in_grid, _TOO_MUCH_TEXT),
        ),
    ),
    "A parameter": Limit(
        MAX_PARAMETER_CHARS,
        (Case("text", _long_parameter, "at most 4096 characters", _FILE_TOO_LARGE, 10**6),),
    ),
    "All values of `workers.env`": Limit(
        MAX_EXPANDED_CHARS, (Case("references", _referring_variables, "allowed: 131072 in all"),)
    ),
    "Errors of one file": Limit(
        MAX_PROBLEMS,
        (
            Case("unknown fields", _unknown_fields, "more than 20 errors", valid=0),
            Case("categories", _wrong_categories, "more than 20 errors", largest=115_000),
            Case("sites", _empty_sites, "entries; allowed:", sizes={"largest": 119_000}),
        ),
    ),
    "Runs of a sweep": Limit(
        MAX_RUNS,
        (
            Case("--grid", _grid_of_runs, "a sweep may have 10000"),
            Case("--seeds", _many_seeds, "a sweep may have 10000"),
        ),
    ),
    "The file in which a hub or the operator gives a coordinator its job": Limit(
        job_file.MAX_INPUT_BYTES, (Case("spaces", _long_job_input, _INPUT_TOO_LARGE),)
    ),
    "Values in that file": Limit(
        job_file.MAX_INPUT_VALUES,
        (
            Case(
                "objects",
                _many_input_values,
                "more than 120000 values",
                _INPUT_TOO_LARGE,
                1_390_000,
            ),
        ),
    ),
}
