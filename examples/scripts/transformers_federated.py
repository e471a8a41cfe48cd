"""Train a small language model to count."""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

import fedcore

set_seed(0)
tokens = (torch.randint(10, (120, 1)) + torch.arange(8)) % 10
data = [{"input_ids": row, "labels": row.masked_fill(row > 6, -100)} for row in tokens]
model = GPT2LMHeadModel(
    GPT2Config(
        vocab_size=10, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
    )
)
arguments = TrainingArguments(
    "output", num_train_epochs=4, learning_rate=0.01, warmup_steps=3, gradient_accumulation_steps=2
)
trainer = Trainer(model, arguments, train_dataset=data[:100], eval_dataset=data[100:])
fedcore.federate(trainer)
trainer.train()
print(f"final loss: {trainer.evaluate()['eval_loss']:.8f}")
