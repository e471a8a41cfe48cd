"""The template ``lora`` fine-tunes a pretrained model at three sites, and leaves a folder that
``from_pretrained`` loads.
"""

import csv
import json
import runpy

import pytest
from safetensors.numpy import load_file

from tests.examples.conftest import TEMPLATES

pytestmark = [pytest.mark.examples, pytest.mark.filterwarnings("default")]

_MODEL_FILES = ["config.json", "model.safetensors", "tokenizer*.json", "vocab.json", "merges.txt"]


def test_the_saved_adapter_has_the_validation_loss_that_the_sites_report(run_template, tmp_path):
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    sites = [{"name": f"site-{index}", "indexes": str(index)} for index in range(3)]
    run_dir = run_template(
        "lora", "--set", f"spec.workers.sites={json.dumps(sites)}", "--no-report"
    )
    assert (run_dir / "masked-sum" / "words").exists()
    assert all("lora_" in name for name in load_file(run_dir / "model.safetensors"))

    script = runpy.run_path(str(tmp_path / "project/train.py"))
    tokenizer = AutoTokenizer.from_pretrained(script["MODEL"])
    texts = [
        tokenizer(text, return_tensors="pt").input_ids
        for site in range(3)
        for text in script["notes"](site)[24:]
    ]

    @torch.no_grad()
    def loss_per_token(name):
        model = AutoModelForCausalLM.from_pretrained(name).eval()
        sums = [float(model(ids, labels=ids).loss) * (ids.numel() - 1) for ids in texts]
        return sum(sums) / sum(ids.numel() - 1 for ids in texts)

    with (run_dir / "rounds.csv").open() as file:
        reported = [json.loads((run_dir / "summary.json").read_text())["initial_metrics"]["loss"]]
        reported += [float(row["loss"]) for row in csv.DictReader(file)]
    before, after = (
        loss_per_token(script["MODEL"]),
        loss_per_token(tmp_path / "project/adapter/worker-0"),
    )
    print(
        f"validation loss: {reported[0]:.5f} before, {reported[-1]:.5f} after; pretrained model "
        f"{before:.5f}, saved adapter {after:.5f}"
    )
    assert (reported[0], reported[-1]) == pytest.approx((before, after), abs=1e-4)
    assert after < before - 1
    assert (
        len(
            {
                path.read_bytes()
                for path in tmp_path.glob("project/adapter/worker-*/adapter_model.safetensors")
            }
        )
        == 1
    )


@pytest.mark.linux
@pytest.mark.studies
def test_the_sandbox_gives_the_same_adapter_from_the_model_cache(tmp_path):
    from huggingface_hub import snapshot_download

    from support.isolated import assert_same_result

    # The sandbox has no network, so the model must be in the cache.
    snapshot_download("distilbert/distilgpt2", allow_patterns=_MODEL_FILES)
    script = (TEMPLATES["lora"] / "train.py").read_text()
    assert_same_result(tmp_path, "train.py", script, models=["distilbert/distilgpt2"])
