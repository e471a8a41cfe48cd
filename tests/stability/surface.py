"""What docs/reference/stability.md calls stable, as it is in this checkout.

``make baseline`` records it for the coming release.
"""

import inspect
import json
import subprocess
import sys
from importlib import import_module
from pathlib import Path

from fedcore.coordinator.metrics.catalogue import CATALOGUE as COORDINATOR_METRICS
from fedcore.protocol import run_files
from fedcore.protocol.messages import PROTOCOL
from fedcore.protocol.progress_response import Progress
from fedcore.protocol.reasons import EXIT_CODE
from fedcore.runs.csv_tables import ROUND_COLUMNS, UPDATE_COLUMNS
from fedcore.runs.summary import RunSummary
from fedcore.spec import Spec, Status
from fedcore.spec.crd import structural
from fedcore.version import RELEASE
from fedcore.worker.metrics import CATALOGUE as WORKER_METRICS
from fedcore_operator.api.conditions import ConditionType
from fedcore_operator.metrics.catalogue import CATALOGUE as OPERATOR_METRICS
from fedcore_operator.resources.job_input import coordinator_spec
from fedcore_operator.resources.pods import dry_run_manifests
from support.operator_objects import SETTINGS, make_job

BASELINES = Path(__file__).with_name("baselines")
MODULES = ("fedcore", "fedcore.tasks", "fedcore.strategy", "fedcore.metrics")
FILES = ("MODEL", "BEST_MODEL", "SUMMARY", "ROUNDS", "UPDATES", "EVENTS", "JOB", "RESULTS")
"""Constants of `run_files`."""
_LIMITS = (
    *("pattern", "minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum"),
    *("minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"),
)
_JOBS = {
    "plain": {},
    "masked": {"security.secureAggregation.mode": "required", "workers.replicas": 9},
    "private": {"privacy.epsilon": 1},
    "sites": {"workers.sites": [{"name": f"s{n}", "indexes": str(n)} for n in range(3)]},
    "shipped": {
        "project": {"configMaps": ["a"], "sha256": "a" * 64, "requirements": ["scipy"]},
        "strategy.entrypoint": "my:Strategy",
        "workers.image": "team:1",
    },
}


def current_surface():
    """Return, for each area, what is promised about each of its names."""
    return {
        "job": dict(describe_fields(structural(Spec, defaults=True), "spec")),
        "status": dict(_status()),
        "progress": dict(describe_fields(structural(Progress, defaults=False), "progress")),
        "end reasons": {str(reason): f"exit code {code}" for reason, code in EXIT_CODE.items()},
        "pods": dict(_pods()),
        "metrics": dict(_metrics()),
        "formats": {"protocol": PROTOCOL},
        "run directory": dict(_run_directory()),
        "python": dict(_python()),
    }


def read_baseline(release):
    """Return the surface that was recorded for a release."""
    return json.loads((BASELINES / f"{release}.json").read_text(encoding="utf-8"))


def describe_fields(schema, path, *, is_required=False):
    """Yield a field, its choices and the fields below it, named as in ``ADDED_IN``."""
    facts = [schema.get("type", "any")]
    if is_required:
        facts.append("required")
    facts += [f"{limit}={schema[limit]}" for limit in _LIMITS if limit in schema]
    # The default of a section is that of its fields.
    if "default" in schema and "properties" not in schema:
        facts.append(f"default={json.dumps(schema['default'])}")
    elif "default" in schema:
        facts.append("default={}")
    yield path, " ".join(facts)

    for choice in schema.get("enum", ()):
        yield f"{path}={choice}", "choice"
    for name, field in schema.get("properties", {}).items():
        is_required = name in schema.get("required", ())
        yield from describe_fields(field, f"{path}.{name}", is_required=is_required)
    for keyword in ("items", "additionalProperties"):
        if keyword in schema:
            yield from describe_fields(schema[keyword], f"{path}.*")


def _status():
    yield from describe_fields(structural(Status, defaults=False), "status")
    for kind in ConditionType:
        yield f"status.conditions.*.type={kind}", "choice"


def _pods():
    """Yield what the operator tells the images of typical jobs, which may be older than it is."""
    for kind, changes in _JOBS.items():
        job = make_job(changes)
        yield f"{kind}: spec in the job input", json.dumps(coordinator_spec(job), sort_keys=True)
        # The CRD does not have these defaults, since they depend on other fields.
        yield f"{kind}: quorum.percent", str(job.spec.quorum.percent)
        yield f"{kind}: startupDeadlineSeconds", str(job.spec.startup_deadline_seconds)

        pods = [one["spec"] for one in dry_run_manifests(job, SETTINGS) if one["kind"] == "Pod"]
        for pod in pods:
            for container in (*pod.get("initContainers", ()), *pod["containers"]):
                yield f"{kind}: command of {container['name']}", " ".join(container["command"])
                for variable in container.get("env", ()):
                    yield f"{container['name']}: {variable['name']}", "variable"


def _metrics():
    catalogues = {
        "coordinator": COORDINATOR_METRICS,
        "worker": WORKER_METRICS,
        "operator": OPERATOR_METRICS,
    }
    for process, catalogue in catalogues.items():
        for metric in catalogue:
            # The values of a label follow its name, so that one can be added.
            yield f"{process}: {metric.name}", " ".join([metric.kind, *metric.label_names])
            for label in metric.labels:
                for value in label.values:
                    yield f"{process}: {metric.name} {label.name}={value}", "choice"


def _run_directory():
    for constant in FILES:
        yield getattr(run_files, constant), "file"
    for file, names in (
        (run_files.ROUNDS, ROUND_COLUMNS),
        (run_files.UPDATES, UPDATE_COLUMNS),
        (run_files.SUMMARY, RunSummary.model_fields),
    ):
        for name in names:
            yield f"{file}: {name}", "name"


def _python():
    for module in map(import_module, MODULES):
        for name in module.__all__:
            path = f"{module.__name__}.{name}"
            value = getattr(module, name)
            yield path, "name"
            yield from _parameters(path, value)
            if inspect.isclass(value):
                yield from _members(path, value)


def _members(path, cls):
    """Yield the public attributes that FedCore's classes give to ``cls``, and their parameters."""
    for base in reversed(cls.__mro__):
        if not base.__module__.startswith("fedcore"):
            continue
        for name in {*vars(base), *inspect.get_annotations(base)}:
            if name == "__init__":
                yield from _parameters(path, cls.__init__)
            elif not name.startswith(("_", "model_")):
                yield f"{path}.{name}", "name"
                yield from _parameters(f"{path}.{name}", getattr(cls, name, None))


def _parameters(path, function):
    """Yield how each parameter of one of FedCore's functions can be passed, and its default."""
    if not inspect.isroutine(function) or not str(function.__module__).startswith("fedcore"):
        return
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        facts = [parameter.kind.name.lower()]
        if parameter.kind < parameter.KEYWORD_ONLY:
            facts.append(str(position))
        if isinstance(parameter.default, bool | int | float | str | None):
            facts.append(f"default={parameter.default!r}")
        elif parameter.default is not parameter.empty:
            facts.append("optional")
        elif parameter.kind not in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}:
            facts.append("required")
        if parameter.name != "self":
            yield f"{path}({parameter.name})", " ".join(facts)


def record():
    """Write the baseline of the coming release."""
    tag = subprocess.check_output(["git", "tag", "--list", f"v{RELEASE}"], text=True).strip()
    if tag:
        sys.exit(f"{tag} is out; first raise RELEASE in fedcore/version.py")
    text = json.dumps(current_surface(), indent=1, sort_keys=True)
    (BASELINES / f"{RELEASE}.json").write_text(f"{text}\n", encoding="utf-8")


if __name__ == "__main__":
    record()
