"""Segmentation of images that differ in size: a small U-Net, and batches that are padded to their
largest image.
"""

import torch
from torch import nn
from torch.nn import functional

from fedcore.tasks import TorchTask

PADDING = -100  # a label that cross_entropy ignores


def layers(inputs, outputs):
    return nn.Sequential(
        nn.Conv2d(inputs, outputs, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(outputs, outputs, 3, padding=1),
        nn.ReLU(),
    )


class UNet(nn.Module):
    def __init__(self, width=8):
        super().__init__()
        self.down = layers(1, width)
        self.deep = layers(width, 2 * width)
        self.up = layers(3 * width, width)
        self.classes = nn.Conv2d(width, 2, 1)

    def forward(self, images):
        fine = self.down(images)
        deep = self.deep(functional.max_pool2d(fine, 2))
        enlarged = functional.interpolate(deep, size=fine.shape[2:])
        return self.classes(self.up(torch.cat([fine, enlarged], dim=1)))


def image(random, brightness):
    """Return a noisy image with an ellipse, and the class of each pixel; load your own images and
    masks here.
    """
    height, width = torch.randint(20, 41, (2,), generator=random).tolist()
    rows, columns = torch.meshgrid(
        torch.linspace(-1, 1, height), torch.linspace(-1, 1, width), indexing="ij"
    )
    ellipse = torch.rand(4, generator=random) * 0.5 + torch.tensor([-0.25, -0.25, 0.3, 0.3])
    x, y, a, b = ellipse.tolist()  # its center and its radii
    mask = ((columns - x) / a) ** 2 + ((rows - y) / b) ** 2 < 1
    picture = brightness * mask + 0.5 * torch.randn(height, width, generator=random)
    return picture.unsqueeze(0), mask.long()


def pad(samples):
    """Join images (1, height, width) and masks (height, width) into a batch."""
    height = max(mask.shape[0] for _, mask in samples)
    width = max(mask.shape[1] for _, mask in samples)
    images = torch.zeros(len(samples), 1, height, width)
    masks = torch.full((len(samples), height, width), PADDING)
    for index, (picture, mask) in enumerate(samples):
        images[index, :, : mask.shape[0], : mask.shape[1]] = picture
        masks[index, : mask.shape[0], : mask.shape[1]] = mask
    return images, masks


def task(context):
    random = torch.Generator().manual_seed(context.index)
    images = [image(random, brightness=1 + context.index / 2) for _ in range(80)]
    return TorchTask(
        module=UNet,
        optimizer=lambda weights: torch.optim.Adam(weights, lr=0.01),
        loss=functional.cross_entropy,
        train_data=images[:60],
        eval_data=images[60:],
        batch_size=10,
        collate_fn=pad,
        metrics=["dice"],
    )
