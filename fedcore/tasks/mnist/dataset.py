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
import struct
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
_TRAIN_IMAGES = "train-images-idx3-ubyte"
_TRAIN_LABELS = "train-labels-idx1-ubyte"
_TEST_IMAGES = "t10k-images-idx3-ubyte"
_TEST_LABELS = "t10k-labels-idx1-ubyte"
_IDX_UNSIGNED_BYTE = 8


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
    if data_dir is None:
        data_dir = _download()
    files = _find_files(data_dir)
    return Mnist(
        _read_digits(files[_TRAIN_IMAGES], files[_TRAIN_LABELS]),
        _read_digits(files[_TEST_IMAGES], files[_TEST_LABELS]),
    )


def count_training_images(dataset: str = "shipped", data_dir: Path | None = None) -> int:
    """Return the number of training images that `load_mnist` would return, without reading them.

    Raises
    ------
    MnistFilesError
        Files are missing, or the labels are damaged.
    """
    if dataset == "shipped" or data_dir is None:
        return _TRAINING_IMAGES[dataset]
    files = _find_files(data_dir)
    return len(_read_idx(files[_TRAIN_LABELS], rank=1))


def _find_files(folder: Path) -> dict[str, Path]:
    """Return the paths of the four files by their standard names."""
    files = {}
    missing = []
    raw_folder = folder / "MNIST" / "raw"  # where torchvision puts them
    for name in (_TRAIN_IMAGES, _TRAIN_LABELS, _TEST_IMAGES, _TEST_LABELS):
        gzipped = f"{name}.gz"
        for path in (folder / name, folder / gzipped, raw_folder / name, raw_folder / gzipped):
            if path.is_file():
                files[name] = path
                break
        if name not in files:
            missing.append(name)
    if missing:
        raise MnistFilesError(
            f"the full MNIST dataset is not in {folder}: missing {', '.join(missing)} (also "
            "searched for .gz files, and in MNIST/raw); "
            'set FEDCORE_DATA to the right folder, or the parameter dataset to "shipped"'
        )
    return files


def _read_digits(image_file: Path, label_file: Path) -> Digits:
    images = _read_idx(image_file, rank=3)
    labels = _read_idx(label_file, rank=1)
    if len(images) != len(labels) or images.shape[1:] != (28, 28) or labels.max(initial=0) > 9:
        raise MnistFilesError(
            f"{image_file}: images of shape {images.shape} do not match {len(labels)} labels; "
            "expected 28 x 28 images, labels from 0 to 9"
        )
    return Digits(images, labels)


def _read_idx(path: Path, rank: int) -> NDArray[np.uint8]:
    """Read an IDX file of unsigned bytes with ``rank`` dimensions, which may be compressed."""
    raw = path.read_bytes()
    if path.suffix == ".gz":
        try:
            raw = gzip.decompress(raw)
        except (OSError, EOFError, zlib.error) as error:
            raise MnistFilesError(f"{path}: not a complete gzip file: {error}") from error

    # The header has four bytes that give the type and the rank, and four for each dimension.
    magic = bytes([0, 0, _IDX_UNSIGNED_BYTE, rank])
    header_size = len(magic) + 4 * rank
    if len(raw) < header_size or not raw.startswith(magic):
        raise MnistFilesError(f"{path}: not an IDX file of unsigned bytes with {rank} dimensions")
    shape = struct.unpack_from(f">{rank}I", raw, len(magic))
    data_size = len(raw) - header_size
    if data_size != math.prod(shape):
        raise MnistFilesError(
            f"{path}: {data_size} bytes of data, expected {math.prod(shape)} by the header"
        )
    return np.frombuffer(raw, np.uint8, offset=header_size).reshape(shape)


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
                # The folder gets its name only when it is complete.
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
