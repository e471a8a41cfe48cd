"""``spec.project``: the files and packages that ``kubectl fedjob submit`` ships to a job's
containers.

A container with the project starts with ``fedcore unpack`` (`fedcore.shipping.unpack`), which then
becomes its usual command.
"""

from __future__ import annotations

import posixpath
from typing import TYPE_CHECKING

from fedcore.shipping.package_index import CREDENTIAL_VARIABLES
from fedcore_operator.resources.template_merge import strategic_merge

if TYPE_CHECKING:
    from fedcore_operator.api.job import Job
    from fedcore_operator.api.settings import OperatorSettings
    from fedcore_operator.resources.metadata import Manifest

_PARTS_DIR = "/etc/fedcore/project"
_WORK_DIR = "/srv/fedcore"
_ARCHIVE_VOLUME = "fedcore-project"


def add_project(
    job: Job,
    settings: OperatorSettings,
    pod: Manifest,
    group: str = "containers",
    *,
    runs_code: bool = True,
) -> Manifest:
    """Return the pod with a writable copy of the job's project in one container.

    This is the first in ``group``, a list of the pod's spec. If it runs the code, it gets the
    packages too.
    """
    project = job.spec.project
    if project is None:
        return pod
    container = pod["spec"][group][0]

    options = [f"--parts={_PARTS_DIR}", f"--sha256={project.sha256}", f"--into={_WORK_DIR}"]
    env = []
    if runs_code:
        options += [f"--requirement={requirement}" for requirement in project.requirements]
        if may_install(job, settings):
            options.append(f"--index={settings.project_index}")
            env = _credentials(settings.project_index_secret)
    program, *command = container["command"]
    copy = f"{_ARCHIVE_VOLUME}-{container['name']}"
    changes = {
        "name": container["name"],
        "command": [program, "unpack", *options, "--", *command],
        "env": env,
        "volumeMounts": [
            {"name": _ARCHIVE_VOLUME, "mountPath": _PARTS_DIR, "readOnly": True},
            {"name": copy, "mountPath": _WORK_DIR},
        ],
    }
    sources = [
        {
            "configMap": {
                "name": config_map,
                "items": [{"key": project.KEY, "path": f"part-{position}"}],
            }
        }
        for position, config_map in enumerate(project.config_maps)
    ]
    volumes = [
        {"name": _ARCHIVE_VOLUME, "projected": {"sources": sources}},
        {"name": copy, "emptyDir": {}},
    ]
    return strategic_merge(pod, {"spec": {group: [changes], "volumes": volumes}})


def _credentials(secret: str) -> list[Manifest]:
    """Return the variables with the credentials for the index.

    They are optional, because the image may satisfy the requirements.
    """
    if not secret:
        return []
    return [
        {
            "name": variable,
            "valueFrom": {"secretKeyRef": {"name": secret, "key": key, "optional": True}},
        }
        for key, variable in CREDENTIAL_VARIABLES.items()
    ]


def may_install(job: Job, settings: OperatorSettings) -> bool:
    """Return whether the containers that run the job's code may reach the package index."""
    project = job.spec.project
    return bool(project and project.requirements and settings.project_index)


def shipped_weights(job: Job) -> str | None:
    """Return the coordinator's path of ``task.initialWeights``, if it is in the project."""
    path = job.spec.task.start_path
    if job.spec.project is None or path is None or posixpath.isabs(path):
        return None
    return posixpath.join(_WORK_DIR, "project", path)
