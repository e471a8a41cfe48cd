"""Train a LoRA adapter for a tiny U-Net, and save it as the scripts of diffusers do."""

import sys

import torch
from diffusers import StableDiffusionPipeline, UNet2DConditionModel
from diffusers.utils import convert_state_dict_to_diffusers
from peft import LoraConfig, get_peft_model_state_dict

import fedcore


def base():
    torch.manual_seed(0)
    return UNet2DConditionModel(
        block_out_channels=(8,),
        down_block_types=("CrossAttnDownBlock2D",),
        up_block_types=("CrossAttnUpBlock2D",),
        layers_per_block=1,
        cross_attention_dim=8,
        attention_head_dim=2,
        norm_num_groups=2,
    )


def build():
    model = base().requires_grad_(False)
    model.add_adapter(LoraConfig(r=2, lora_alpha=2, target_modules=["to_q", "to_v"]))
    return model


def load(folder):
    model = base()
    model.load_lora_adapter(folder, weight_name="pytorch_lora_weights.safetensors", prefix="unet")
    return model


def outputs(model):
    values = torch.linspace(-1, 1, 64)
    return model(values.view(1, 4, 4, 4), 1, values.view(1, 8, 8)).sample


if __name__ == "__main__":
    model = build()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=0.05)
    for _ in fedcore.epochs(2, model, optimizer, samples=1):
        optimizer.zero_grad()
        (outputs(model) - int(sys.argv[1])).square().mean().backward()
        optimizer.step()
    adapter = convert_state_dict_to_diffusers(get_peft_model_state_dict(model))
    StableDiffusionPipeline.save_lora_weights(sys.argv[2], unet_lora_layers=adapter)
