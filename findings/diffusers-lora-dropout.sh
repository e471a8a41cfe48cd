#!/bin/sh
# diffusers 0.44.0 with peft 0.22.0 (Python), seen on 2027-01-02: an adapter saved with lora_dropout above 0 comes back with its dropout switched on,
# though the model that loads it is in evaluation mode and goes on saying so. The same input then gives a different output each time, without an error.
# That holds for a model's load_lora_adapter, and for a pipeline's load_lora_weights if the file has the adapter's settings, which it needs to keep
# lora_alpha. Calling eval after loading cures it, and so does saving the settings with lora_dropout 0.
# Needs python3. Prints what was seen; fails if the behaviour has changed.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv environment
environment/bin/pip install --quiet --disable-pip-version-check diffusers==0.44.0 peft==0.22.0 transformers==5.27.1 accelerate==1.16.0 torch==2.15.0
cat > load.py <<'PY'
import torch
from diffusers import DDIMScheduler, StableDiffusionPipeline, UNet2DConditionModel
from peft import LoraConfig, get_peft_model_state_dict

FILE = "pytorch_lora_weights.safetensors"
torch.manual_seed(0)
torch.set_grad_enabled(False)
inputs = torch.randn(1, 4, 4, 4), 1, torch.randn(1, 2, 8)
sender = UNet2DConditionModel(
    block_out_channels=(8,), norm_num_groups=2, layers_per_block=1, cross_attention_dim=8, attention_head_dim=2,
    down_block_types=("CrossAttnDownBlock2D",), up_block_types=("CrossAttnUpBlock2D",),
)
sender.save_pretrained("base")
config = LoraConfig(r=2, lora_alpha=8, lora_dropout=0.1, target_modules=["to_q", "to_v"], init_lora_weights=False)
sender.add_adapter(config)
wanted = sender.eval()(*inputs).sample

def show(name, model):
    first, second = model(*inputs).sample, model(*inputs).sample
    print(f"{name}: training {model.training}, repeats {torch.allclose(first, second, atol=1e-5)}, as saved {torch.allclose(first, wanted, atol=1e-5)}")

def through_pipeline(folder, settings):
    """Returns the model of a pipeline that has loaded the adapter, saved with these settings."""
    StableDiffusionPipeline.save_lora_weights(folder, get_peft_model_state_dict(sender), unet_lora_adapter_metadata=settings)
    pipeline = StableDiffusionPipeline(
        unet=UNet2DConditionModel.from_pretrained("base"), scheduler=DDIMScheduler(steps_offset=1, clip_sample=False),
        vae=None, text_encoder=None, tokenizer=None, safety_checker=None, feature_extractor=None, requires_safety_checker=False,
    )
    pipeline.load_lora_weights(folder, weight_name=FILE)
    return pipeline.unet

sender.save_lora_adapter("adapter")
receiver = UNet2DConditionModel.from_pretrained("base")
receiver.load_lora_adapter("adapter", weight_name=FILE, prefix=None)
show("load_lora_adapter", receiver)
show("eval", receiver.eval())
receiver = through_pipeline("settings", config.to_dict())
show("load_lora_weights", receiver)
show("eval", receiver.eval())
show("saved without settings", through_pipeline("bare", None))
show("saved with dropout 0", through_pipeline("zero", config.to_dict() | {"lora_dropout": 0.0}))
PY
HF_HOME="$folder" HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 environment/bin/python load.py | tee seen
cat > expected <<'TEXT'
load_lora_adapter: training False, repeats False, as saved False
eval: training False, repeats True, as saved True
load_lora_weights: training False, repeats False, as saved False
eval: training False, repeats True, as saved True
saved without settings: training False, repeats True, as saved False
saved with dropout 0: training False, repeats True, as saved True
TEXT
diff expected seen
