"""Fine-tune an embedding model, with a new dense layer that has a file of its own."""

import sys

from datasets import Dataset
from sentence_transformers import (
    SentenceTransformer,
    SentenceTransformerTrainer,
    SentenceTransformerTrainingArguments,
)
from sentence_transformers.sentence_transformer import losses, modules

import fedcore


def build():
    encoder = modules.Transformer("encoder")
    return SentenceTransformer(modules=[encoder, modules.Pooling(16), modules.Dense(16, 8)])


def load(folder):
    return SentenceTransformer(str(folder / "model"))


def outputs(model):
    return model.encode(["a b c", "d e"])


if __name__ == "__main__":
    word = "abc"[int(sys.argv[1])]
    pairs = {"anchor": [f"{word} d", f"{word} e"] * 2, "positive": ["d d", "e e"] * 2}
    model = build()
    arguments = SentenceTransformerTrainingArguments("output", learning_rate=0.01)
    loss = losses.MultipleNegativesRankingLoss(model)
    trainer = SentenceTransformerTrainer(model, arguments, Dataset.from_dict(pairs), loss=loss)
    fedcore.federate(trainer)
    trainer.train()
    model.save_pretrained(f"{sys.argv[2]}/model")
