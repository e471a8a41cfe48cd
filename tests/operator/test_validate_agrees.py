"""`fedcore validate` refuses the pod templates that the operator refuses on any cluster."""

import json
from random import Random

from fedcore.cli.validate import validate
from fedcore_operator.controller.admission import pod_refusal
from fedcore_operator.resources.pods import dry_run_manifests
from support.operator_objects import SETTINGS, make_job

PERMISSIVE = SETTINGS.model_copy(
    update={"allowed_service_accounts": ("*",), "allowed_secrets": ("*",)}
)
GPU = {"nvidia.com/gpu": 1}
# For each field, the first two values are fine, and the others mostly are not.
CONTAINER = {
    "resources": [{"limits": GPU}, {"requests": {"cpu": 1}}, GPU, {"limits": 1}, "much"],
    "env": [[], [{"name": "A", "value": "b"}], [{"name": "FEDCORE_JOB"}], {"A": "b"}],
    "volumeMounts": [[], [{"name": "v", "mountPath": "/v"}], [{"mountPath": "/etc/fedcore/x"}]],
}
POD = {
    "nodeSelector": [{}, {"a": "b"}],
    "volumes": [[], [{"name": "v", "emptyDir": {}}], [{"name": "fedcore-v"}], "v"],
    "tolerations": [[], [{"key": "a"}], ["a"]],
    "restartPolicy": [None, None, "OnFailure"],
}
TEMPLATE = {
    "metadata": [{}, {"labels": {"a": "b"}}, {"name": "a"}, {"labels": {"fedcore.dev/a": "b"}}],
    "resources": [None, None, {"limits": GPU}],
}


def draw_fields(random, choices):
    fields = {}
    for name, values in choices.items():
        value = random.choice(values if random.random() < 0.15 else values[:2])
        if value is not None and random.random() < 0.7:
            fields[name] = value
    return fields


def draw_template(random, role):
    names = random.choice([[role], [role], [role], [role, "sidecar"], [], ["pytorch"]])
    containers = [{"name": name, **draw_fields(random, CONTAINER)} for name in names]
    pod = {**draw_fields(random, POD), "containers": containers}
    return {**draw_fields(random, TEMPLATE), "spec": pod}


def test_validate_and_the_operator_agree_on_random_templates(tmp_path, capsys):
    (tmp_path / "train.py").touch()
    file = tmp_path / "job.json"
    refusals = 0
    for seed in range(200):
        random = Random(seed)
        section, role = random.choice([("workers", "worker"), ("coordinator", "coordinator")])
        changes = {
            "task": {"script": {"path": "train.py"}},
            f"{section}.template": draw_template(random, role),
        }
        job = make_job(changes)
        head = {"apiVersion": "fedcore.dev/v1alpha1", "kind": "FederatedJob"}
        file.write_text(json.dumps(head | {"metadata": {"name": "a"}, "spec": job.raw_spec}))

        exit_code = validate([file])
        said = capsys.readouterr().err
        refusal = pod_refusal(job, PERMISSIVE)
        assert exit_code == (0 if refusal is None else 2), (seed, said, refusal)
        if refusal is None:
            dry_run_manifests(job, PERMISSIVE)
        else:
            refusals += 1
            assert all(part in said for part in refusal.message.split("; ")), seed
    assert 50 < refusals < 150
