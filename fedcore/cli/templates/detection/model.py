"""The classes, the network and the image reader, for training and for prediction."""

import torch
from PIL import Image, ImageOps
from torch import nn
from torchvision.models.detection.anchor_utils import AnchorGenerator
from torchvision.models.detection.fcos import FCOS, FCOSHead
from torchvision.transforms.v2 import functional

# The same at all sites, also if a site lacks a class. torchvision keeps 0 for the background.
LABELS = {1: "nodule", 2: "cyst"}
SIZE = 64  # images are resized so that their shorter side has this many pixels
READER = "Pillow, 8-bit RGB, upright, on white"


def read_image(path):
    """Return an image as a viewer shows it, as floats from 0 to 1 of shape (3, height, width)."""
    with Image.open(path) as image:
        # Pillow would turn every value above 255 into white.
        if image.mode.startswith(("I", "F")):
            raise ValueError(f"{path} has more than 8 bits; scale it in read_image of model.py")
        upright = ImageOps.exif_transpose(image).convert("RGBA")
    paper = Image.new("RGBA", upright.size, "white")
    pixels = functional.to_image(Image.alpha_composite(paper, upright).convert("RGB"))
    return functional.to_dtype(pixels, torch.float32, scale=True)


def make_model():
    """Return torchvision's FCOS with a backbone that is small enough for a CPU."""
    width, stride = 32, 8
    backbone = nn.Sequential()
    for inputs in (3, width, width):  # each layer halves the image
        backbone.append(nn.Conv2d(inputs, width, 3, stride=2, padding=1))
        backbone.append(nn.GroupNorm(4, width))
        backbone.append(nn.ReLU())
    backbone.out_channels = width
    classes = max(LABELS) + 1
    head = FCOSHead(width, num_anchors=1, num_classes=classes, num_convs=1)
    # The sides of a box go through a ReLU. From torchvision's bias of 0, one may never learn.
    nn.init.ones_(head.regression_head.bbox_reg.bias)
    return FCOS(
        backbone,
        num_classes=classes,
        min_size=SIZE,
        max_size=2 * SIZE,
        anchor_generator=AnchorGenerator(sizes=((stride,),), aspect_ratios=((1.0,),)),
        head=head,
    )
