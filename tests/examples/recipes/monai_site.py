"""MONAI's trainer and evaluator, with a tiny U-Net."""

from itertools import islice

import torch

# MONAI 1.6.2 needs this, which PyTorch 2.16 has removed (findings/torch-jit-removed.sh).
if not hasattr(torch.jit, "interface"):
    torch.jit.interface = lambda cls: cls

from monai.data import DataLoader, Dataset
from monai.engines import SupervisedEvaluator, SupervisedTrainer
from monai.losses import DiceLoss
from monai.networks.nets import UNet

from tests.examples.recipes.torch_site import TorchSite


class Site(TorchSite):
    def __init__(self, index, epochs, output):
        self.output = output
        torch.manual_seed(0)
        self.model = UNet(2, 1, 1, channels=(2, 4), strides=(2,))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, epochs)
        self.loss = DiceLoss(sigmoid=True)

        generator = torch.Generator().manual_seed(1 + index)
        self.samples = 8 + 4 * index
        images = torch.randn(self.samples, 1, 8, 8, generator=generator)
        data = Dataset([{"image": image, "label": (image > index).float()} for image in images])
        self.loader = DataLoader(data, batch_size=4, shuffle=True, generator=generator)
        self.trainer = SupervisedTrainer(
            "cpu", epochs, self.loader, self.model, self.optimizer, self.loss
        )
        self.evaluator = SupervisedEvaluator("cpu", DataLoader(data, batch_size=12), self.model)

    def train_by_hand(self, _epoch):
        # The engine never asks for a batch after the last, which would draw from the generator.
        for batch in islice(self.loader, len(self.loader)):
            self.optimizer.zero_grad()
            self.loss(self.model(batch["image"]), batch["label"]).backward()
            self.optimizer.step()
        self.scheduler.step()
