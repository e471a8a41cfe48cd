"""Scripts with PEFT's adapters compute what they compute alone, and report the metrics of the model
that the job delivers.

The scripts of a job are processes, and its clock is virtual. The references run in the test's
process.
"""

import itertools
import sys
from unittest.mock import patch

import numpy as np
import pytest

import fedcore
from tests.reference.harness import run_job
from tests.reference.jobs import Faults, Scenario

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

ROUNDS = 4
LOOP = """
import sys
import bitsandbytes, peft, torch
from torch import nn
import fedcore

kind, index = sys.argv[1], int(sys.argv[2])
torch.manual_seed(0)
first = bitsandbytes.nn.Linear4bit(64, 64, quant_type="nf4") if kind == "qlora" else nn.Linear(64, 64)
base = nn.Sequential(first, nn.BatchNorm1d(64), nn.Tanh(), nn.Linear(64, 2)).to("cpu")
base.is_loaded_in_4bit = kind == "qlora"
torch.manual_seed(1 + index)  # so the adapters start differently, and PaCA chooses other columns
base[3].reset_parameters()
config = peft.PacaConfig if kind == "paca" else peft.LoraConfig
model = peft.get_peft_model(base, config(r=2, target_modules=["0"], modules_to_save=["3"]))
x = torch.randn(12 + 4 * index, 64) + index
y = (x[:, 0] > index).long()
optimizer = torch.optim.SGD([one for one in model.parameters() if one.requires_grad], 0.05, momentum=0.5)

def evaluate():
    return {"samples": len(x), "loss": nn.functional.cross_entropy(model.eval()(x), y).item()}

for epoch in fedcore.epochs(8, model, optimizer, samples=len(x), evaluate=evaluate):
    model.train()
    if kind == "unfrozen" and epoch == 2:
        optimizer.add_param_group({"params": first.weight.requires_grad_()})
    for inputs, labels in zip(x.split(4), y.split(4)):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
"""  # noqa: E501
TRAINER = """
import sys
import peft, torch, transformers
import fedcore

transformers.set_seed(0)
options = {"quantization_config": transformers.BitsAndBytesConfig(load_in_4bit=True), "device_map": "cpu"} if sys.argv[1] == "qlora" else {}
base = transformers.AutoModelForSequenceClassification.from_pretrained("base", **options)
model = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_CLS", r=2, lora_dropout=0.1))
data = [{"input_ids": torch.tensor([1, 2 + row % 2, 4 + row % 3]), "labels": row % 2} for row in range(16)]
arguments = transformers.TrainingArguments(
    "output", num_train_epochs=2, learning_rate=0.01, per_device_train_batch_size=2, train_sampling_strategy="sequential",
    save_strategy="no",
)
trainer = transformers.Trainer(model, arguments, train_dataset=data, eval_dataset=data)
fedcore.federate(trainer).train()
"""  # noqa: E501


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def run(folder, text, kind, options, faults):
    (folder / "train.py").write_text(text)
    spec = {
        "rounds": ROUNDS,
        "task.script.path": "train.py",
        "task.script.args": [kind, "{index}"],
        **options,
    }
    return run_job(Scenario(0, spec, faults), folder)


def run_alone(text, kind, index):
    """Run a script in this process, and return its variables."""
    with patch.object(sys, "argv", ["train.py", kind, str(index)]):
        exec(text, variables := {})
    return variables


def load(model, weights):
    state = {name: sys.modules["torch"].tensor(array) for name, array in weights.items()}
    assert not model.load_state_dict(state, strict=False).unexpected_keys


def without_repacking(model):
    """Make a quantized model evaluate with the scales that it was trained with, on any CPU."""
    for part in model.modules():
        part.support_avx512bf16_for_cpu = False
    return model


def read(model, names):
    return {
        name: tensor.numpy().copy() for name, tensor in model.state_dict().items() if name in names
    }


@pytest.mark.parametrize("kind", ["lora", "qlora", "paca"])
def test_a_loop_with_a_straggler_equals_fedavg_and_reports_the_loss_of_the_delivered_model(
    tmp_path, kind
):
    from tests.reference.scripts.compare import counted_updates
    from tests.reference.scripts.threads import timed_training

    options = {
        "workers.replicas": 2,
        "quorum.percent": 50,
        "quorum.graceSeconds": 5,
        "workload.epochs": 2,
    }
    with timed_training() as bases:
        record = run(tmp_path, LOOP, kind, options, Faults(slow={(1, 1): 30.0}))
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    counted = {key: int(event["epochs"]) for key, event in counted_updates(record.events).items()}
    assert (1, 1) not in counted
    assert not any("base_layer" in name or "original_module" in name for name in record.model)
    results, samples = {}, [12, 16]

    for index in range(2):

        def epochs(_count, model, *_objects, index=index, **_options):
            numbers = itertools.count()
            for number in sorted(number for number, worker in counted if worker == index):
                load(model, bases[number])
                yield from itertools.islice(numbers, counted[number, index])
                results[number, index] = read(model, record.model)

        with patch.object(fedcore, "epochs", epochs):
            run_alone(LOOP, kind, index)
    for number in range(1, ROUNDS + 1):
        indexes = [index for at, index in counted if at == number]
        for name, found in bases.get(number + 1, record.model).items():
            if not name.endswith("num_batches_tracked"):  # whose mean is rounded
                expected = np.average(
                    [results[number, index][name] for index in indexes],
                    0,
                    [samples[index] for index in indexes],
                )
                np.testing.assert_allclose(
                    found, expected, rtol=0, atol=1e-5, err_msg=f"{name} after round {number}"
                )

    with patch.object(fedcore, "epochs", lambda *_, **__: ()):
        untrained = [run_alone(LOOP, kind, index) for index in range(2)]
    for script in untrained:
        load(without_repacking(script["model"]), record.model)
    delivered = np.average([script["evaluate"]()["loss"] for script in untrained], weights=samples)
    assert record.summary["metrics"]["loss"] == pytest.approx(delivered, abs=1e-6)


@pytest.mark.parametrize("kind", ["lora", "qlora"])
def test_a_trainer_ends_with_the_adapters_of_the_script_alone_and_reports_their_loss(
    tmp_path, kind
):
    from transformers import LlamaConfig, LlamaModel

    config = LlamaConfig(
        vocab_size=8,
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        pad_token_id=0,
    )
    LlamaModel(config).save_pretrained("base")
    record = run(
        tmp_path,
        TRAINER,
        kind,
        {"workers.replicas": 1, "workload.policy": "fixed", "workload.epochs": 0.5},
        Faults(),
    )
    assert record.summary["phase"] == "Succeeded", record.summary["message"]

    alone = run_alone(TRAINER, kind, 0)
    assert any("4bit" in type(part).__name__ for part in alone["model"].modules()) == (
        kind == "qlora"
    )
    assert set(record.model) == {
        name for name, parameter in alone["model"].named_parameters() if parameter.requires_grad
    }
    for name, expected in read(alone["model"], record.model).items():
        np.testing.assert_allclose(record.model[name], expected, rtol=0, atol=1e-5, err_msg=name)
    load(without_repacking(alone["model"]), record.model)
    assert record.summary["metrics"]["loss"] == pytest.approx(
        alone["trainer"].evaluate()["eval_loss"], abs=1e-6
    )


def test_training_a_base_model_that_is_not_sent_fails_the_job_and_names_the_tensor(tmp_path):
    record = run(
        tmp_path,
        LOOP,
        "unfrozen",
        {"workers.replicas": 1, "workload.policy": "fixed", "workload.epochs": 2},
        Faults(),
    )
    assert record.summary["phase"] == "Failed"
    assert "0.base_layer.weight" in record.summary["message"]
