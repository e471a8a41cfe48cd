"""The network and its preprocessing, for training and for prediction."""

import torch
from torchvision import models
from torchvision.transforms import v2


def make_model(num_classes):
    return models.resnet18(num_classes=num_classes)


def make_transform(size):
    return v2.Compose(
        [
            v2.Resize((size, size)),
            v2.ToImage(),
            v2.ToDtype(torch.float32, scale=True),
            v2.Normalize(mean=[0.485, 0.456, 0.406], std=[0.229, 0.224, 0.225]),
        ]
    )
