"""Load MNIST: the subset in the package, or the full dataset from a folder or a download.

Images are 28 x 28 bytes, a quarter of the size of floats. The models scale them, so that a trained
model contains its scaling.

References
----------
Y. LeCun, C. Cortes and C. J. C. Burges, The MNIST database, http://yann.lecun.com/exdb/mnist/; the
IDX file format is at its end.
"""

from __future__ import annotations

import fcntl
import gzip
import math
import zlib
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from shutil import rmtree
from tempfile import TemporaryDirectory, gettempdir
from typing import TYPE_CHECKING

import numpy as np

from fedcore.tasks.errors import MnistDownloadError, MnistFilesError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray


SHIPPED_FILE = Path(__file__).parent / "data" / "mnist-subset.npz"
"""12,000 training and 2,000 test images; see the README beside it."""

_TRAINING_IMAGES = {"shipped": 12_000, "full": 60_000}
_FILES = {"train": "train-{}-ubyte", "test": "t10k-{}-ubyte"}


@dataclass(frozen=True, slots=True)
class Digits:
    """Images of digits with their labels."""

    images: NDArray[np.uint8]
    """uint8, of shape (n, 28, 28)."""
    labels: NDArray[np.uint8]
    """Integers from 0 to 9, of shape (n,)."""

    def __len__(self) -> int:
        return len(self.labels)

    def take(self, indices: NDArray[np.int64]) -> Digits:
        """Return copies of the images and labels at ``indices``, an integer array of shape (k,)."""
        return Digits(self.images[indices], self.labels[indices])


@dataclass(frozen=True, slots=True)
class Mnist:
    """A training set and a test set."""

    train: Digits
    test: Digits


@lru_cache(maxsize=1)  # a process may load it for many simulated clients
def load_mnist(dataset: str = "shipped", data_dir: Path | None = None) -> Mnist:
    """Load the MNIST images. The latest result is cached, so do not modify its arrays.

    Parameters
    ----------
    dataset : str
        ``shipped``: the subset in the package. ``full``: 60,000 training and 10,000 test images.
    data_dir : Path or None
        Folder of the full dataset: the four IDX files, compressed or not, in it or in ``MNIST/raw``
        below it. None: torchvision downloads them to the folder for temporary files, once for all
        workers on the machine.

    Returns
    -------
    Mnist
        ``train`` and ``test``, each with ``images``, uint8 of shape (n, 28, 28), and ``labels``,
        uint8 of shape (n,).

    Raises
    ------
    MnistFilesError
        Files are missing or damaged, or there is neither a folder nor torchvision.
    MnistDownloadError
        The download failed.

    Examples
    --------
    >>> from fedcore.tasks.mnist import load_mnist
    >>> load_mnist().train.images.shape[1:]
    (28, 28)
    """
    if dataset == "shipped":
        with np.load(SHIPPED_FILE, allow_pickle=False) as arrays:
            return Mnist(
                Digits(arrays["train_images"], arrays["train_labels"]),
                Digits(arrays["test_images"], arrays["test_labels"]),
            )
    files = _find_files(_download() if data_dir is None else data_dir)
    return Mnist(_read_digits(files, "train"), _read_digits(files, "test"))


def count_training_images(dataset: str = "shipped", data_dir: Path | None = None) -> int:
    """Return the number of training images that `load_mnist` would return, without reading them.

    Raises
    ------
    MnistFilesError
        Files are missing, or the labels are damaged.
    """
    if dataset == "shipped" or data_dir is None:
        return _TRAINING_IMAGES[dataset]
    return len(_read_idx(_find_files(data_dir)["train labels-idx1"], 1))


def _find_files(folder: Path) -> dict[str, Path]:
    """Return the paths of the four files, by dataset and content."""
    files: dict[str, Path] = {}
    missing = []
    for part, pattern in _FILES.items():
        for content in ("images-idx3", "labels-idx1"):
            name = pattern.format(content)
            candidates = [
                below / file
                for below in (folder, folder / "MNIST" / "raw")
                for file in (name, f"{name}.gz")
            ]
            found = next((path for path in candidates if path.is_file()), None)
            if found is None:
                missing.append(name)
            else:
                files[f"{part} {content}"] = found
    if missing:
        raise MnistFilesError(
            f"the full MNIST dataset is not in {folder}: missing {', '.join(missing)} (also "
            "searched for .gz files, and in MNIST/raw); "
            'set FEDCORE_DATA to the right folder, or the parameter dataset to "shipped"'
        )
    return files


def _read_digits(files: dict[str, Path], part: str) -> Digits:
    path = files[f"{part} images-idx3"]
    images, labels = _read_idx(path, 3), _read_idx(files[f"{part} labels-idx1"], 1)
    if len(images) != len(labels) or images.shape[1:] != (28, 28) or labels.max(initial=0) > 9:
        raise MnistFilesError(
            f"{path}: images of shape {images.shape} do not match {len(labels)} labels; expected "
            "28 x 28 images, labels from 0 to 9"
        )
    return Digits(images, labels)


def _read_idx(path: Path, rank: int) -> NDArray[np.uint8]:
    """Read an IDX file of unsigned bytes with ``rank`` dimensions; a name that ends in ``.gz`` is
    decompressed.
    """
    raw = path.read_bytes()
    if path.suffix == ".gz":
        try:
            raw = gzip.decompress(raw)
        except (OSError, EOFError, zlib.error) as error:
            raise MnistFilesError(f"{path}: not a complete gzip file: {error}") from error
    header = 4 + 4 * rank
    if len(raw) < header or raw[:4] != bytes([0, 0, 8, rank]):
        raise MnistFilesError(f"{path}: not an IDX file of unsigned bytes with {rank} dimensions")
    shape = tuple(int.from_bytes(raw[start : start + 4], "big") for start in range(4, header, 4))
    if len(raw) - header != math.prod(shape):
        raise MnistFilesError(
            f"{path}: {len(raw) - header} bytes of data, expected {math.prod(shape)} by the header"
        )
    return np.frombuffer(raw, np.uint8, offset=header).reshape(shape)


def _download() -> Path:
    """Return the folder of the full dataset; download it if no other worker on this machine has."""
    folder = Path(gettempdir()) / "fedcore-mnist"
    try:
        from torchvision.datasets import MNIST
    except ImportError as error:
        raise MnistFilesError(
            "no folder with the full MNIST dataset: set FEDCORE_DATA to it, or let torchvision "
            "download it (pip install torchvision)"
        ) from error
    try:
        with _locked(folder.with_suffix(".lock")):
            if not _is_complete(folder):
                with TemporaryDirectory(prefix="fedcore-mnist-", dir=folder.parent) as temporary:
                    MNIST(temporary, train=True, download=True)
                    rmtree(folder, ignore_errors=True)  # an incomplete download
                    Path(temporary).replace(folder)
                    Path(temporary).mkdir()  # for TemporaryDirectory to remove
    except (OSError, RuntimeError) as error:
        raise MnistDownloadError(
            f"could not download MNIST: {error}; set FEDCORE_DATA to a folder that contains its "
            "files"
        ) from error
    return folder


def _is_complete(folder: Path) -> bool:
    try:
        _find_files(folder)
    except MnistFilesError:
        return False
    return True


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    """Hold an inter-process lock, which is released even if the process crashes."""
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
