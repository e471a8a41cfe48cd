"""The PyTorch tasks of `bench.network.compression`."""

from __future__ import annotations

import argparse
import inspect
import tarfile
import zipfile
from typing import TYPE_CHECKING

import torch
from torch import nn

from fedcore.tasks import TorchTask
from fedcore.tasks.mnist.settings import MnistSettings, load_shares
from fedcore.tasks.parameters import parse_parameters

if TYPE_CHECKING:
    from fedcore.tasks import Context
    from fedcore.tasks.mnist.dataset import Digits

_LANGUAGE_MODEL = "distilbert/distilgpt2"
_SITE_TEXTS = (argparse.HelpFormatter, tarfile.TarFile, zipfile.ZipFile)
_PASSAGE_TOKENS = 32


def batch_norm(context: Context) -> TorchTask:
    """Classify digits with two convolutions, each followed by BatchNorm."""
    settings = parse_parameters(MnistSettings, context.parameters)
    train, validation = load_shares(context, settings)
    return TorchTask(
        module=_batch_norm_network,
        optimizer=lambda parameters: torch.optim.SGD(
            parameters, settings.learning_rate, settings.momentum
        ),
        loss=nn.functional.cross_entropy,
        train_data=_tensors(train),
        eval_data=_tensors(validation),
        batch_size=settings.batch_size,
    )


def _batch_norm_network() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 8, kernel_size=5, stride=2),
        nn.BatchNorm2d(8),
        nn.ReLU(),
        nn.Conv2d(8, 16, kernel_size=3, stride=2),
        nn.BatchNorm2d(16),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 5 * 5, 10),
    )


def _tensors(digits: Digits) -> tuple[torch.Tensor, torch.Tensor]:
    images = torch.from_numpy(digits.images).unsqueeze(1) / 255
    return images, torch.from_numpy(digits.labels).long()


def lora(context: Context) -> TorchTask:
    """Fine-tune distilgpt2. Each site has passages from one class of Python's standard library."""
    from transformers import AutoTokenizer

    source = inspect.getsource(_SITE_TEXTS[context.index])
    text = " ".join(source.split())  # otherwise, most tokens would be indentation
    tokens = torch.tensor(AutoTokenizer.from_pretrained(_LANGUAGE_MODEL)(text)["input_ids"])
    passages = tokens.unfold(0, _PASSAGE_TOKENS, _PASSAGE_TOKENS)
    order = torch.randperm(len(passages), generator=torch.Generator().manual_seed(context.seed))
    train = passages[order[:4]]
    validation = passages[order[-8:]]
    return TorchTask(
        module=_adapted_language_model,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=3e-3),
        loss=None,
        share="trainable",
        train_data={"input_ids": train, "labels": train},
        eval_data={"input_ids": validation, "labels": validation},
        batch_size=2,
    )


def _adapted_language_model() -> nn.Module:
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM

    config = LoraConfig(task_type="CAUSAL_LM", r=8, lora_alpha=32, fan_in_fan_out=True)
    pretrained = AutoModelForCausalLM.from_pretrained(_LANGUAGE_MODEL)
    adapted: nn.Module = get_peft_model(pretrained, config)
    return adapted
