"""nnU-Net's trainer, without augmentation, on a few preprocessed images of 16 by 16 pixels."""

import os

import numpy as np
import torch
from nnunetv2.training.dataloading.nnunet_dataset import nnUNetDatasetBlosc2
from nnunetv2.training.nnUNetTrainer.variants.data_augmentation.nnUNetTrainerNoDA import (
    nnUNetTrainerNoDA,
)

from tests.examples.recipes.torch_site import TorchSite

DATASET = {"channel_names": {"0": "gray"}, "labels": {"background": 0, "bright": 1}}
SHAPE = (1, 1, 16, 16)
"""Channels, slices, rows and columns."""


def create_plans(spacing):
    architecture = {
        "network_class_name": "dynamic_network_architectures.architectures.unet.PlainConvUNet",
        "arch_kwargs": {
            "n_stages": 3,
            "features_per_stage": [2, 4, 4],
            "conv_op": "torch.nn.Conv2d",
            "kernel_sizes": [[3, 3]] * 3,
            "strides": [[1, 1], [2, 2], [2, 2]],
            "n_conv_per_stage": 1,
            "n_conv_per_stage_decoder": 1,
            "norm_op": "torch.nn.InstanceNorm2d",
            "norm_op_kwargs": {"affine": True},
            "nonlin": "torch.nn.LeakyReLU",
            "nonlin_kwargs": {},
        },
        "_kw_requires_import": ["conv_op", "norm_op", "nonlin"],
    }
    configuration = {
        "data_identifier": "nnUNetPlans_2d",
        "batch_size": 2,
        "patch_size": [8, 8],
        "spacing": [spacing, spacing],
        "use_mask_for_norm": [False],
        "batch_dice": True,
        "architecture": architecture,
    }
    return {
        "dataset_name": "Dataset001_Bright",
        "plans_name": "nnUNetPlans",
        "configurations": {"2d": configuration},
        "continue_training": False,
    }


def write_cases(dataset_folder, count, threshold):
    """Write noisy images, whose pixels above a threshold are the foreground."""
    folder = dataset_folder / "nnUNetPlans_2d"
    if folder.exists():  # the worker has been restarted
        return
    folder.mkdir(parents=True)
    (dataset_folder / "dataset_fingerprint.json").write_text("{}")
    generator = np.random.default_rng(count)
    for number in range(count):
        image = generator.standard_normal(SHAPE, dtype=np.float32)
        mask = (image > threshold).astype(np.int8)
        properties = {"class_locations": {1: np.argwhere(mask)}}
        path = str(folder / f"case{number}")
        nnUNetDatasetBlosc2.save_case(image, mask, properties, path, SHAPE, SHAPE, SHAPE, SHAPE)


class Site(TorchSite):
    def __init__(self, index, epochs, output, spacing=1.0):
        os.environ.update(
            nnUNet_preprocessed=str(output / "preprocessed"),
            nnUNet_results=str(output / "results"),
            nnUNet_n_proc_DA="0",
        )
        plans = create_plans(spacing)
        write_cases(output / "preprocessed" / plans["dataset_name"], 5 + 5 * index, index / 2)
        self.samples = 4 + 4 * index  # a fifth of the cases is for validation
        self.epochs = epochs

        self.trainer = nnUNetTrainerNoDA(plans, "2d", 0, DATASET, torch.device("cpu"))
        self.trainer.num_iterations_per_epoch = 2
        self.trainer.num_val_iterations_per_epoch = 1
        self.trainer.logger.plot_progress_png = lambda _folder: None  # it takes seconds
        torch.manual_seed(0)
        np.random.seed(index)  # noqa: NPY002 - nnU-Net draws its patches from it

    @property
    def model(self):
        return self.trainer.network

    def start_by_hand(self):
        self.trainer.on_train_start()

    def train_by_hand(self, epoch):
        self.trainer.optimizer.param_groups[0]["lr"] = 0.01 * (1 - epoch / self.epochs) ** 0.9
        for _ in range(2):
            self.trainer.train_step(next(self.trainer.dataloader_train))
        next(self.trainer.dataloader_val)  # it shares the generator with training

    def read_checkpoint(self, name):
        return torch.load(f"{self.trainer.output_folder}/checkpoint_{name}.pth", weights_only=False)

    def load_saved(self):
        checkpoint = self.read_checkpoint("final")
        # Despite a restart, the log has each epoch once.
        assert checkpoint["current_epoch"] == self.epochs
        assert {len(values) for values in checkpoint["logging"].values()} == {self.epochs}
        self.model.load_state_dict(checkpoint["network_weights"])
