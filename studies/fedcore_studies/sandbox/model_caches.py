"""Find the pretrained models that a study names in the caches of Hugging Face and PyTorch.

The caches also hold access tokens, datasets, and models that the site has trained on its patients.
"""

from __future__ import annotations

import os
from pathlib import Path


def locate_caches() -> dict[str, Path]:
    """Return the folders of pretrained models, by the variables that name them."""

    def locate(variable: str, default: Path) -> Path:
        return Path(os.path.expanduser(os.environ.get(variable) or default))  # noqa: PTH111 - never raises

    cache = locate("XDG_CACHE_HOME", Path("~/.cache"))
    hugging_face = locate("HF_HOME", cache / "huggingface")
    return {
        "HF_HUB_CACHE": locate("HF_HUB_CACHE", hugging_face / "hub"),
        "TORCH_HOME": locate("TORCH_HOME", cache / "torch"),
    }


def find_cached_model(name: str) -> Path | None:
    """Return the file or folder of an entry of ``study.pretrainedModels``, if it is cached."""
    caches = locate_caches()
    if name.startswith("torch:"):
        entry = name.removeprefix("torch:")
        hub = caches["TORCH_HOME"] / "hub"
        # Only a repository is shown as a folder. ``checkpoints`` has the weights of all models.
        is_repository = os.access(hub / entry / "hubconf.py", os.R_OK)
        path = hub / entry if is_repository else hub / "checkpoints" / entry
    else:
        path = caches["HF_HUB_CACHE"] / f"models--{name.replace('/', '--')}"
    return path if path.is_absolute() and os.access(path, os.R_OK) else None
