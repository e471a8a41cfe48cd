"""Folders of small images for the template ``pytorch``."""

import numpy as np
from PIL import Image

COLORS = {"blue": (0, 0, 120), "green": (0, 120, 0), "red": (120, 0, 0)}


def write_images(folder, images_by_class, seed=0):
    """Write so many noisy images of each color."""
    random = np.random.default_rng(seed)
    for name, images in images_by_class.items():
        (folder / name).mkdir(parents=True)
        for number in range(images):
            pixels = random.integers(0, 130, (32, 32, 3)) + COLORS[name]
            Image.fromarray(pixels.astype(np.uint8)).save(folder / name / f"{number}.png")
