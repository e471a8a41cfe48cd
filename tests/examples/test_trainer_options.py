"""Trainers as people configure them: steps with shuffled data, TRL, tokenizers and adapters."""

import os
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest

from fedcore.tasks.errors import TaskRefusedError
from support.caveats import workers_by_kind
from tests.reference.jobs import Faults, Scenario

pytestmark = [pytest.mark.examples, pytest.mark.fresh_process, pytest.mark.filterwarnings("ignore")]

LANGUAGE = """
import sys, torch, fedcore
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import EarlyStoppingCallback, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, Trainer, TrainingArguments

site = int(sys.argv[1])
words = "<pad> <end> <unknown> fever cough yes no".split()
splitter = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, "<unknown>"))
splitter.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=splitter, pad_token="<pad>", eos_token="<end>", unk_token="<unknown>")
torch.manual_seed(0)
sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
model = LlamaForCausalLM(LlamaConfig(vocab_size=9, pad_token_id=0, eos_token_id=1, **sizes))
options = {"output_dir": "out", "use_cpu": True, "bf16": False, "save_strategy": "no", "disable_tqdm": True}
texts = [{"input_ids": [3, 4, 5], "labels": [3, 4, 5]}] * 4
"""  # noqa: E501
TRAIN = """
trainer = Trainer(model, TrainingArguments(**options), train_dataset=texts, eval_dataset=texts, processing_class=tokenizer)
fedcore.federate(trainer).train()
"""  # noqa: E501
DPO = """
from trl import DPOConfig, DPOTrainer
model.save_pretrained("base")
pairs = Dataset.from_list([{"prompt": "fever", "chosen": " yes", "rejected": " no"}] * 4)
trainer = DPOTrainer("base", args=DPOConfig(**options), train_dataset=pairs, processing_class=tokenizer)
fedcore.federate(trainer).train()
"""  # noqa: E501
GRPO = """
from trl import GRPOConfig, GRPOTrainer
prompts = Dataset.from_dict({"prompt": ["fever", "cough"]})
says_yes = lambda completions, **_: [float(text.count("yes")) for text in completions]
config = GRPOConfig(max_completion_length=4, **options)
trainer = GRPOTrainer(model, says_yes, config, train_dataset=prompts, eval_dataset=prompts, processing_class=tokenizer)
fedcore.federate(trainer).train()
"""  # noqa: E501
ADAPTER = """
import peft
model = peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj"], modules_to_save=["norm"]))
"""  # noqa: E501


def run(folder, text, spec=None, **faults):
    from tests.reference.scripts.threads import run_script

    folder.mkdir(exist_ok=True)
    script = {"task.script.path": "train.py", "task.script.args": ["{index}"]}
    spec = {"rounds": 2, "workers.replicas": 1, **script, **(spec or {})}
    with patch.dict(os.environ, KERAS_BACKEND="jax"):
        return run_script(text, Scenario(0, spec, Faults(**faults)), folder)


def run_alone(text):
    variables = {}
    with patch("sys.argv", ["train.py", "0"]), patch.dict(os.environ, KERAS_BACKEND="jax"):
        exec(text, variables)
    return variables


SHUFFLED = {
    "transformers": """
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Sequential):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).square().mean()}

model = Model(*layers)
arguments = TrainingArguments(
    "out", max_steps=12, per_device_train_batch_size=2, gradient_accumulation_steps=2, learning_rate=0.1, eval_strategy="steps", eval_steps=2, save_strategy="no"
)
data = [{"inputs": row} for row in torch.tensor(x)]
fedcore.federate(Trainer(model, arguments, train_dataset=data, eval_dataset=data[:2])).train()
""",  # noqa: E501
    "lightning": """
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(*layers)

    def training_step(self, batch, _index):
        self.log("train/size", float(len(batch)))
        return self.layers(batch).square().mean()

    def validation_step(self, batch, _index):
        self.log("val_loss", self.layers(batch).square().mean())

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.1)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

model, loader = Model(), torch.utils.data.DataLoader
trainer = lightning.Trainer(max_steps=12, val_check_interval=2, accumulate_grad_batches=2, logger=False, enable_checkpointing=False)
fedcore.federate(trainer).fit(model, loader(x, 2, shuffle=True), loader(x, 9))
""",  # noqa: E501
    "keras": """
import keras

keras.utils.set_random_seed(0)
layers = [keras.layers.Dense(4, name="first"), keras.layers.Dropout(0.5), keras.layers.Dense(3, name="last")]
model = keras.Sequential([keras.Input((3,)), *layers], name="net")
model.compile(keras.optimizers.Adam(0.1), "mse")
fedcore.federate(model).fit(x, x, 3, epochs=2, validation_data=(x, x), verbose=0)
""",  # noqa: E501
}
SHUFFLED["keras with steps_per_epoch"] = SHUFFLED["keras"].replace(
    "epochs=2", "epochs=4, steps_per_epoch=3"
)
LAYERS = """
import numpy as np, torch, fedcore
x = np.random.default_rng(0).normal(size=(18, 3)).astype("float32")
torch.manual_seed(0)
layers = [torch.nn.Linear(3, 4), torch.nn.Dropout(0.5), torch.nn.Linear(4, 1)]
"""


@pytest.mark.parametrize("name", SHUFFLED)
def test_rounds_by_steps_with_restarts_give_the_model_of_the_script_alone(
    tmp_path, monkeypatch, name
):
    text = LAYERS + SHUFFLED[name]
    outcome = run(tmp_path, text, {"rounds": 3, "workload.steps": 4}, worker_crashes={5, 8})
    assert outcome.record.summary["phase"] == "Succeeded", outcome.record.summary["message"]

    monkeypatch.chdir(tmp_path)
    model = run_alone(text)["model"]
    if name.startswith("keras"):
        expected = {variable.path: variable.numpy() for variable in model.weights}
    else:
        expected = model.state_dict()
    for tensor, array in outcome.record.model.items():
        np.testing.assert_array_equal(array, expected[tensor])


def train_metrics(outcome):
    closed = [event for event in outcome.record.events if event["event"] == "round_closed"]
    return [event["train_metrics"] for event in closed]


def test_what_lightning_logs_in_a_step_reaches_the_job(tmp_path):
    outcome = run(tmp_path, LAYERS + SHUFFLED["lightning"], {"workload.steps": 2})
    assert train_metrics(outcome) == [{"size": 2}] * 2


def test_lightning_counts_the_rows_of_streams(tmp_path):
    stream = """
class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(x)
"""
    text = SHUFFLED["lightning"].replace("x, 2, shuffle=True", "Stream(), 2")
    text = text.replace("loader(x, 9)", "loader(Stream(), 9)")
    text = text.replace("max_steps=12", "max_steps=12, limit_train_batches=8")
    events = run(tmp_path, LAYERS + stream + text, {"workload.steps": 3}).record.events
    assert {event["samples"] for event in events if event["event"] == "evaluated"} == {18}
    assert {event["samples"] for event in events if event["event"] == "round_closed"} == {12}


def test_keras_with_several_steps_in_an_execution_trains_only_whole_epochs(tmp_path):
    text = LAYERS + SHUFFLED["keras"].replace('"mse"', '"mse", steps_per_execution=2')
    assert run(tmp_path / "whole", text).record.summary["phase"] == "Succeeded"
    assert "whole epochs" in run(tmp_path / "half", text, {"workload.epochs": 0.5}).refusals[0]


def test_the_rewards_of_grpo_reach_the_job_in_each_round_and_evaluation(tmp_path):
    outcome = run(tmp_path, LANGUAGE + GRPO, {"workload.steps": 1})
    assert "reward" in outcome.record.summary["metrics"]
    assert ["reward" in metrics for metrics in train_metrics(outcome)] == [True, True]


@pytest.mark.parametrize("shift", [0, 1])
def test_dpo_is_refused_unless_the_job_starts_from_its_reference(tmp_path, shift):
    from safetensors.torch import save_file

    weights = run_alone(LANGUAGE)["model"].state_dict()
    start = tmp_path / "start.safetensors"
    save_file({name: tensor + shift for name, tensor in weights.items()}, start)
    outcome = run(tmp_path, LANGUAGE + DPO, {"task.initialWeights": str(start)})
    assert ("reference model" in outcome.record.summary["message"]) == bool(shift)
    assert (outcome.record.summary["phase"] == "Succeeded") != bool(shift)


@pytest.mark.parametrize(
    ("config", "options"),
    [
        ("LoraConfig", {"target_modules": ["1"]}),
        ("LoraConfig", {"target_modules": ["0"]}),
        ("IA3Config", {"target_modules": ["1"], "feedforward_modules": []}),
    ],
)
def test_a_new_adapter_may_replace_that_of_a_reference_but_a_trained_one_may_not(config, options):
    import peft
    import torch

    from fedcore.integrations.scripts.trainers.reference_model import ReferenceCheck

    def build():
        layers = torch.nn.Sequential(torch.nn.Embedding(4, 4), torch.nn.Linear(4, 4))
        return peft.get_peft_model(layers, getattr(peft, config)(**options))

    model = build()
    check = ReferenceCheck(SimpleNamespace(model=model, ref_model=None))
    adapter = peft.get_peft_model_state_dict(build(), save_embedding_layers=False)
    peft.set_peft_model_state_dict(model, adapter)
    check.check_initial_model()

    peft.set_peft_model_state_dict(model, {name: tensor + 1 for name, tensor in adapter.items()})
    with pytest.raises(TaskRefusedError, match="reference model"):
        check.check_initial_model()


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("tokenizer.add_tokens(['<a>', '<b>'][:: 1 - 2 * site])", "tokenizer"),
        ("tokenizer.chat_template = f'{site}'", "chat_template"),
    ],
)
def test_sites_must_have_the_same_tokenizer(tmp_path, change, name):
    outcome = run(tmp_path, LANGUAGE + change + TRAIN, {"workers.replicas": 2})
    assert f'differ in "{name}"' in outcome.record.summary["message"]


def test_options_that_the_job_takes_over_are_turned_off_and_named(tmp_path, capfd):
    options = "options |= {'load_best_model_at_end': True, 'eval_strategy': 'epoch', 'save_strategy': 'epoch'}"  # noqa: E501
    train = TRAIN.replace("fedcore.", "trainer.args.push_to_hub = True\nfedcore.")
    outcome = run(tmp_path, LANGUAGE + options + train + "trainer.push_to_hub()")
    summary = outcome.record.summary
    assert not workers_by_kind(summary)
    log = capfd.readouterr().err
    assert "option=push_to_hub" in log
    assert "option=load_best_model_at_end" in log
    assert not summary["workers_unfinished"]


def test_all_refusals_are_reported_together(tmp_path):
    train = TRAIN.replace("=tokenizer", "=tokenizer, callbacks=[EarlyStoppingCallback()]")
    outcome = run(tmp_path, LANGUAGE + train.replace("train()", "train(True)"))
    assert "resume_from_checkpoint" in outcome.refusals[0]
    assert "EarlyStoppingCallback" in outcome.refusals[0]


def test_a_saved_adapter_can_be_the_initial_model(tmp_path):
    model = run_alone(LANGUAGE + ADAPTER)["model"]
    trained = {name: tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    for tensor in trained.values():
        tensor.data.normal_()
    model.save_pretrained(tmp_path / "adapter")

    text = LANGUAGE + ADAPTER + "options['learning_rate'] = 0.0" + TRAIN
    start = {"task.initialWeights": str(tmp_path / "adapter/adapter_model.safetensors")}
    record = run(tmp_path, text, start).record
    assert record.summary["phase"] == "Succeeded", record.summary["message"]
    assert record.model.keys() == trained.keys()
    for name, tensor in trained.items():
        np.testing.assert_array_equal(record.model[name], tensor.detach())
