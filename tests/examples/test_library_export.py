"""After ``fedcore export``, each library's own loading call gives the outputs of the global model.

A script in exports/ takes its site and its output. It also has the functions that this test calls.
"""

import json
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from support.caveats import values_by_worker

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

SCRIPTS = Path(__file__).with_name("exports")
JOB = """
apiVersion: fedcore.dev/v1alpha1
kind: FederatedJob
metadata: {name: export}
spec:
  rounds: 2
  task: {script: {path: train.py, args: ["{index}", "site-{index}"]}}
  workers: {replicas: 2}
"""


def save_base_models():
    import tokenizers
    import transformers

    vocabulary = {word: number for number, word in enumerate(["pad", "end", *"abcde"])}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "pad"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=words, pad_token="pad", eos_token="end"
    )
    sizes = {"vocab_size": len(vocabulary), "hidden_size": 16, "intermediate_size": 16}
    sizes |= {"num_hidden_layers": 1, "num_attention_heads": 2}
    transformers.BertModel(transformers.BertConfig(**sizes)).save_pretrained("encoder")
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes)).save_pretrained("decoder")
    for folder in ("encoder", "decoder"):
        tokenizer.save_pretrained(folder)


def fedcore(*words):
    command = [sys.executable, "-m", "fedcore.cli.main", *words]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def assign(model, weights):
    if isinstance(model, torch.nn.Module):
        assert not model.load_state_dict(weights, strict=False).unexpected_keys
    else:
        model.set_weights([weights[variable.path].numpy() for variable in model.weights])
        model.layers[0].finalize_state()


@pytest.mark.parametrize(
    "name", ["sentence_transformers", "diffusers", "trl", "lightning", "keras"]
)
def test_the_library_loads_the_global_model(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    shutil.copy(SCRIPTS / f"{name}_site.py", "train.py")
    Path("job.yaml").write_text(JOB)
    save_base_models()
    fedcore("run", "--run-dir", "run", "--no-report")
    # The stand-in data is that of neither site.
    said = fedcore("export", "run", "--set", 'spec.task.script.args=["2", "final"]')
    assert "the global weights are in final" in said
    assert "\nwarning:" not in said
    script = runpy.run_path("train.py")

    @torch.no_grad()
    def outputs(model):
        return np.asarray(script["outputs"](model if name == "keras" else model.eval()))

    reference = script["build"]()
    untrained = outputs(reference)
    assign(reference, load_file("run/model.safetensors"))
    loaded = outputs(script["load"](tmp_path / "exported-model/final"))
    np.testing.assert_allclose(loaded, outputs(reference), atol=1e-6, equal_nan=False)
    assert np.abs(loaded - untrained).max() > 1e-3

    # Only the Keras script fits a buffer to its site's data.
    summary = json.loads(Path("run/summary.json").read_text())
    replaced = values_by_worker(summary, "replaced_buffers").values()
    assert sorted({name for names in replaced for name in names}) == (
        ["sequential/normalization/mean"] if name == "keras" else []
    )
