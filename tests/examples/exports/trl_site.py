"""Fine-tune a LoRA adapter with TRL."""

import sys

import torch
from datasets import Dataset
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM
from trl import SFTConfig, SFTTrainer

import fedcore

LORA = LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")


def build():
    return get_peft_model(AutoModelForCausalLM.from_pretrained("decoder"), LORA)


def load(folder):
    return AutoPeftModelForCausalLM.from_pretrained(folder / "adapter")


def outputs(model):
    return model(torch.tensor([[2, 3, 4]])).logits


if __name__ == "__main__":
    word = "abc"[int(sys.argv[1])]
    texts = Dataset.from_dict({"text": [f"{word} d e", f"e {word} {word}"] * 2})
    arguments = SFTConfig("output", learning_rate=0.05, bf16=False)
    trainer = SFTTrainer("decoder", arguments, train_dataset=texts, peft_config=LORA)
    fedcore.federate(trainer)
    trainer.train()
    trainer.save_model(f"{sys.argv[2]}/adapter")
