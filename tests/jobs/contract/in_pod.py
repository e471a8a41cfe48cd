"""The stories as a notebook in a pod lives them. tests/e2e/test_contract.py runs this there."""

import json
import os
import subprocess
import tempfile

from tests.jobs.contract.story import WORKERS, CommandLine, PythonApi, Venue, tell_story

RESOURCES = {
    "requests": {"cpu": "50m", "memory": "128Mi"},
    "limits": {"cpu": "1", "memory": "1Gi"},
}
LABELS = {"team": "imaging"}


def template(role, **variables):
    env = [{"name": name, "value": value} for name, value in variables.items()]
    return {
        "template": {"spec": {"containers": [{"name": role, "resources": RESOURCES, "env": env}]}}
    }


def kubectl(*arguments):
    subprocess.run(["kubectl", *arguments], check=True)


def release():
    patch = json.dumps({"spec": {"workers": template("worker", RELEASED="yes")}})
    kubectl("patch", "fj", "story", "--type=merge", f"--patch={patch}")


if __name__ == "__main__":
    workers = {"replicas": WORKERS, **template("worker", FEDCORE_STOP_SECONDS="1")}
    spec = {"workers": workers, "coordinator": template("coordinator")}
    venue = Venue("kubernetes", spec=spec, release=release, labels=LABELS)
    for user in (CommandLine, PythonApi):
        os.chdir(tempfile.mkdtemp())
        tell_story(venue, user(venue))
        kubectl("delete", "fj", "story", "--cascade=foreground")
