"""The steps of the demo, which are the same on every cluster, and its clean-up."""

import json
import shlex
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from hack.demo.clusters import NAME, Cluster, WebPage
from hack.demo.port_forward import forwarding
from hack.demo.shell import KUBECONFIG, STATE, DemoError, Shell
from images.build import IMAGES, package_list_path

_IMAGE_NAMES = ("operator", "coordinator", "worker-numpy")
_REFERENCES = [IMAGES[name].reference("localhost", NAME) for name in _IMAGE_NAMES]
_VALUES = STATE / "images.yaml"
_KILL_IN_ROUND = 20
_WAIT_MINUTES = 20
_POLL_SECONDS = 2

Status = dict[str, Any]


def run_demo(cluster: Cluster) -> None:
    """Run the demo on a new cluster. Raise `DemoError` if a step or the job fails."""
    shell = cluster.shell

    # An earlier demo may have been interrupted anywhere, so its cluster is not reused.
    _announce("1/6 Create a cluster")
    cluster.delete()
    cluster.create()
    kubeconfig = shlex.quote(str(KUBECONFIG.absolute()))
    print(f"To use it in another terminal: export KUBECONFIG={kubeconfig}")

    _announce("2/6 Build the images")
    names = shlex.quote(" ".join(_IMAGE_NAMES))
    cluster.build(
        f"make images BUILDER={cluster.engine} TAG={NAME} VALUES={_VALUES} IMAGES={names}"
    )
    _load_images(cluster)

    try:
        _install_and_train(cluster)
    except DemoError:
        _show_pods(shell)
        raise


def _install_and_train(cluster: Cluster) -> None:
    shell = cluster.shell

    _announce("3/6 Install the operator")
    shell.run(
        "helm install fedcore charts/fedcore --namespace fedcore-system --create-namespace "
        f"--values {_VALUES} --wait --hide-notes{cluster.chart_options}"
    )

    _announce("4/6 Set up monitoring")
    page = _set_up_monitoring(cluster)
    with forwarding(shell, page.deployment, page.port) as port:
        url = f"http://localhost:{port}{page.path}"

        _announce("5/6 Train with four workers, one of which is slow")
        shell.run("kubectl apply -f hack/demo/job.yaml")
        print(f"\nWatch the job at {url}\n")
        _watch_job(shell, until=_is_time_to_kill)

        _announce("6/6 Kill a worker's pod")
        shell.run("kubectl delete pod --selector fedcore.dev/job=demo,fedcore.dev/index=1 --now")
        _wait_for_job(shell, until=_has_recovered)
        shell.run("kubectl get pods")
        _watch_job(shell, until=_has_succeeded)
        shell.run("kubectl events --for federatedjob/demo")
        shell.run("kubectl get federatedjob demo")

        _announce("The job has succeeded. The cluster keeps running until `make demo-down`.")
        if sys.stdin.isatty():
            with suppress(EOFError, KeyboardInterrupt):
                input(f"{url} stays open until you press Enter. ")


def remove_demo(cluster: Cluster) -> None:
    """Remove the demo's cluster, images and files. After a `DemoError`, it can be repeated."""
    cluster.delete()
    for reference in _REFERENCES:
        image_id = cluster.shell.read(f"{cluster.engine} images --quiet {reference}").strip()
        if image_id:
            cluster.shell.run(f"{cluster.engine} rmi {reference}")
        package_list_path(reference).unlink(missing_ok=True)
    shutil.rmtree(STATE)
    print(f"The demo is removed. {cluster.engine} keeps its build cache and the base images.")


def _announce(text: str) -> None:
    print(f"\n==> {text}", flush=True)


def _show_pods(shell: Shell) -> None:
    """Print what explains a failed step, as far as the cluster still answers."""
    _announce("That step has failed. These are the pods and their events")
    with suppress(DemoError):
        shell.run("kubectl get pods --all-namespaces --output wide --request-timeout 20s")
        shell.run("kubectl events --all-namespaces --request-timeout 20s")


def _load_images(cluster: Cluster) -> None:
    archive = STATE / "image.tar"
    # One at a time: given several names, `podman save` saves the first image under all of them.
    for reference in _REFERENCES:
        archive.unlink(missing_ok=True)
        cluster.shell.run(f"{cluster.engine} save --output {archive} {reference}")
        cluster.load(archive)
    archive.unlink()


def _set_up_monitoring(cluster: Cluster) -> WebPage:
    shell = cluster.shell
    shell.run("kubectl apply -f hack/demo/prometheus.yaml")
    shell.run(
        "kubectl create configmap dashboards --namespace monitoring "
        "--from-file charts/fedcore/files/dashboards"
    )
    shell.run(
        "kubectl create configmap rules --namespace monitoring "
        "--from-file charts/fedcore/files/rules"
    )
    page = cluster.start_viewer()
    shell.run(
        f"kubectl rollout status deployment --namespace monitoring --timeout {_WAIT_MINUTES}m"
    )
    return page


def _watch_job(shell: Shell, until: Callable[[Status], bool]) -> None:
    with shell.running("kubectl get federatedjob demo --watch"):
        _wait_for_job(shell, until)


def _wait_for_job(shell: Shell, until: Callable[[Status], bool]) -> None:
    """Wait until the job's status meets a condition, or the job has succeeded."""
    deadline = time.monotonic() + 60 * _WAIT_MINUTES
    while True:
        job = json.loads(shell.read("kubectl get federatedjob demo --output json"))
        status = job.get("status", {})
        if until(status) or _has_succeeded(status):
            return
        phase = status.get("phase", "Pending")
        if phase == "Failed":
            raise DemoError(f"the job has failed with {status['reason']}")
        if time.monotonic() > deadline:
            raise DemoError(f"the job is still {phase} after {_WAIT_MINUTES} minutes")
        time.sleep(_POLL_SECONDS)


def _is_time_to_kill(status: Status) -> bool:
    current_round: int = status.get("progress", {}).get("round", 0)
    return current_round >= _KILL_IN_ROUND


def _has_recovered(status: Status) -> bool:
    workers: dict[str, int] = status["workers"]
    was_replaced = workers.get("disruptions", 0) > 0
    return was_replaced and workers.get("ready") == workers["desired"]


def _has_succeeded(status: Status) -> bool:
    return status.get("phase") == "Succeeded"
