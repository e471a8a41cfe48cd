"""A pretrained language model, fine-tuned with LoRA by Hugging Face's Trainer: only the adapters
are sent.
"""

import os
import random

from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
    set_seed,
)

import fedcore

MODEL = "distilbert/distilgpt2"  # a name on the Hugging Face Hub, or a folder
COMPLAINTS = [
    ["a cough", "a fever", "a sore throat"],
    ["back pain", "a swollen knee"],
    ["a rash", "dry skin", "an itch"],
]


def notes(site):
    """Return the texts of one site. Load your own data here."""
    chance = random.Random(site)
    complaints = chance.choices(COMPLAINTS[site % 3], k=32)
    return [
        f"Seen for {complaint}; review in {chance.randint(2, 9)} days." for complaint in complaints
    ]


if __name__ == "__main__":
    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    tokenizer.pad_token = tokenizer.eos_token
    data = [tokenizer(text) for text in notes(int(os.environ.get("FEDCORE_WORKER_INDEX", "0")))]
    # GPT-2 stores its matrices transposed.
    adapters = LoraConfig(task_type="CAUSAL_LM", r=4, lora_alpha=16, fan_in_fan_out=True)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL), adapters)
    trainer = Trainer(
        model,
        TrainingArguments("adapter", learning_rate=0.005, save_strategy="no"),
        data_collator=DataCollatorForLanguageModeling(tokenizer, mlm=False),
        train_dataset=data[:24],
        eval_dataset=data[24:],
    )
    fedcore.federate(trainer)
    trainer.train()
    # The final global model; AutoModelForCausalLM.from_pretrained loads the folder.
    trainer.save_model()
