"""The network and how it sees an image, for training and for prediction."""

import numpy as np
import torch
from PIL import Image, ImageOps
from torchvision import models
from torchvision.transforms import v2

WHITE = 65535  # in gray images of more than 8 bits; 4095 if your scanner uses only 12 bits


def make_model(num_classes):
    return models.resnet18(num_classes=num_classes)


def read_image(path):
    """Return an image as a viewer shows it: upright, in RGB, and on white if it is transparent."""
    with Image.open(path) as file:
        image = ImageOps.exif_transpose(file)
    if image.mode.startswith(("I", "F")):  # Pillow would turn every value above 255 into white
        shades = np.asarray(image) / (1 if image.mode == "F" else WHITE)
        if not 0 <= shades.min() <= shades.max() <= 1:
            raise ValueError("its values lie beyond black and white; scale them in model.py")
        image = Image.fromarray((255 * shades).round().astype(np.uint8))
    paper = Image.new("RGBA", image.size, "white")
    return Image.alpha_composite(paper, image.convert("RGBA")).convert("RGB")


def make_transform(size):
    normalize = v2.Normalize(mean=[0.485, 0.456, 0.406], std=[0.229, 0.224, 0.225])
    to_floats = v2.ToDtype(torch.float32, scale=True)
    return v2.Compose([v2.Resize((size, size)), v2.ToImage(), to_floats, normalize])
