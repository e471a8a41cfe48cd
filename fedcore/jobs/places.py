"""Choose the backend for a place: this machine, its hub, or a cluster."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedcore.extension import find_extension, require_extension
from fedcore.jobs.errors import JobError, as_job_error
from fedcore.jobs.local.backend import LocalBackend
from fedcore.jobs.local.runs import find_hub, find_run
from fedcore.protocol.run_files import HUB_REQUEST

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from fedcore.jobs.interface import Backend, JobHandle, Messenger, PlaceName


@dataclass(frozen=True, slots=True)
class Place:
    """Where to run or look for jobs. Only ``on="kubernetes"`` ever leads to a cluster."""

    on: PlaceName | None = None
    """None runs jobs locally, and finds them both there and at this machine's hub."""
    namespace: str | None = None
    context: str | None = None
    kubeconfig: Path | None = None
    hub_dir: Path | None = None
    program: str = "fedcore"
    """The command that the user has called, in whose words advice is given."""

    @contextmanager
    def connect(self, messenger: Messenger, *, detach: bool = False) -> Iterator[Backend]:
        """Yield the backend. With ``detach``, a local run outlasts this process, as others do."""
        match self.on:
            case None:
                yield _LocalAndHubBackend(messenger, detach)
            case "local":
                yield LocalBackend(messenger, detach)
            case "hub":
                yield _open_hub(self.hub_dir, messenger)
            case "kubernetes":
                from fedcore.jobs.kubernetes.backend import KubernetesBackend
                from fedcore.jobs.kubernetes.kubectl import Target

                target = Target(self.namespace, self.context, self.kubeconfig)
                extension = find_extension()
                open_cluster = KubernetesBackend if extension is None else extension.open_cluster
                with open_cluster(target, messenger, self.program) as backend:
                    yield backend
            case _:
                raise JobError(f'unknown place "{self.on}"; choose local, hub or kubernetes')


class _LocalAndHubBackend(LocalBackend):
    def jobs(self) -> list[JobHandle]:
        if find_extension() is None:
            return super().jobs()
        return [*_open_hub(None, self.messenger).jobs(), *super().jobs()]

    @as_job_error()
    def find(self, name: str) -> JobHandle:
        run_dir = find_run(name)
        if (run_dir / HUB_REQUEST).exists():
            return _open_hub(None, self.messenger).find(str(run_dir))
        return super().find(str(run_dir))


def _open_hub(hub_dir: Path | None, messenger: Messenger) -> Backend:
    return require_extension("a hub").open_hub(hub_dir or find_hub(), messenger)
