"""The template `pytorch` reads folders as cameras, scanners, Macs and public data sets write them.

Each folder gives the training the pixels and the labels of the clean one, or is refused.
"""

import runpy
import shutil
import sys
import unicodedata
from types import SimpleNamespace

import numpy as np
import pytest
from PIL import ExifTags, Image

from tests.examples.conftest import TEMPLATES

CLASSES = ["gesund", "verdächtig"]
COUNT = 20


@pytest.fixture
def template(monkeypatch):
    monkeypatch.syspath_prepend(TEMPLATES["pytorch"])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield SimpleNamespace(**runpy.run_path(str(TEMPLATES["pytorch"] / "train.py")))
    sys.modules.pop("model")


def png(pixels, stem):
    Image.fromarray(pixels).save(f"{stem}.png")


def write(folder, save=png, numbers=range(COUNT)):
    """Write gray pictures of 8 x 12 pixels, whose first row is white."""
    for label, name in enumerate(CLASSES):
        (folder / name).mkdir(parents=True, exist_ok=True)
        for number in numbers:
            pixels = np.random.default_rng([label, number]).integers(0, 255, (8, 12), np.uint8)
            pixels[0] = 255
            save(pixels, folder / name / str(number))


def read(template, folder, classes=()):
    """Return the different pictures and labels for training and for validation, and the classes."""
    *parts, classes = template.load_images(folder, classes)
    pictures = [
        {(template.read_image(path).tobytes(), label) for path, label, _ in part} for part in parts
    ]
    return *pictures, classes


def saved_as(convert, suffix):
    def save(pixels, stem):
        convert(pixels).save(f"{stem}{suffix}")

    return lambda folder: write(folder, save)


def rotated(folder):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6

    def save(pixels, stem):
        Image.fromarray(np.rot90(pixels)).save(f"{stem}.png", exif=exif)

    write(folder, save)


def transparent(pixels):
    is_ink = pixels < 255
    return Image.fromarray(np.dstack([pixels * is_ink, 255 * is_ink.astype(np.uint8)]))


def with_files(*names):
    def make(folder):
        write(folder)
        for name in names:
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(b"no picture")

    return make


def with_truncated_image(folder):
    write(folder)
    (folder / "gesund/cut.png").write_bytes((folder / "gesund/0.png").read_bytes()[:80])


def with_copies(folder):
    write(folder)
    write(folder, lambda pixels, stem: Image.fromarray(pixels).save(f"{stem} (1).bmp"))


def with_masks(folder):
    write(folder)
    write(folder, lambda pixels, stem: png(pixels // 255, f"{stem}_mask"))


def with_decomposed_names(folder):
    write(folder)
    (folder / CLASSES[1]).rename(folder / unicodedata.normalize("NFD", CLASSES[1]))


def by_patient(folder):
    def save(pixels, stem):
        patient = stem.with_name(f"{stem.parent.name}-{stem.name}")
        patient.mkdir()
        png(pixels, patient / "scan")

    write(folder, save)


def with_links(folder):
    write(folder.with_name("elsewhere"))
    folder.mkdir()
    for name in CLASSES:
        (folder / name).symlink_to(folder.with_name("elsewhere") / name)


def with_test_folder(train, test):
    def make(folder):
        write(folder / train)
        write(folder / test, numbers=range(COUNT, COUNT + 3))

    return make


AS_THE_CLEAN_ONE = {
    "a camera's rotation": rotated,
    "16 bits": saved_as(lambda pixels: Image.fromarray(257 * pixels.astype("<u2")), ".png"),
    "big-endian TIFF": saved_as(
        lambda pixels: Image.fromarray((257 * pixels.astype(int)).astype(">u2")), ".TIF"
    ),
    "floats": saved_as(lambda pixels: Image.fromarray(pixels / np.float32(255)), ".tiff"),
    "CMYK": saved_as(lambda pixels: Image.fromarray(pixels).convert("CMYK"), ".tif"),
    "a palette": saved_as(lambda pixels: Image.fromarray(pixels).convert("P"), ".gif"),
    "transparent paper": saved_as(transparent, ".png"),
    "a Mac's files": with_files("gesund/._0.png", ".DS_Store", "__MACOSX/gesund/._0.png"),
    "a Mac's accents": with_decomposed_names,
    "Windows and a NAS": with_files("gesund/Thumbs.db", "$RECYCLE.BIN/1.png", "@eaDir/1.png"),
    "notes": with_files("README.txt", *(f"gesund/{number}.xml" for number in range(COUNT))),
    "a broken download": with_truncated_image,
    "copies": with_copies,
    "masks": with_masks,
    "a folder for each patient": by_patient,
    "links": with_links,
    "an unpacked archive": lambda folder: write(folder / "archive/scans"),
    "train and test": with_test_folder("train", "test"),
    "Training and Testing": with_test_folder("Training", "Testing"),
    "parts within parts": with_test_folder("seg_train/seg_train", "seg_test/seg_test"),
}


@pytest.mark.parametrize("kind", AS_THE_CLEAN_ONE)
def test_it_trains_as_the_clean_folder_does(template, tmp_path, kind):
    write(tmp_path / "clean")
    AS_THE_CLEAN_ONE[kind](tmp_path / "untidy")
    train, validation, classes = read(template, tmp_path / "untidy")
    assert (train, validation, classes) == read(template, tmp_path / "clean")
    assert classes == CLASSES
    assert validation
    assert len(train) + len(validation) == len(train | validation) == 2 * COUNT


def without_classes(folder):
    write(folder)
    for name, part in zip(CLASSES, ("train", "test"), strict=True):
        (folder / name).rename(folder / part)


def of_hospitals(folder):
    write(folder / "north")
    write(folder / "south")


def with_empty_class(folder):
    write(folder)
    (folder / "New folder").mkdir()


REFUSED = {
    "12 bits": (
        saved_as(lambda pixels: Image.fromarray(16 * pixels.astype("<u2")), ".png"),
        "only black ones; see WHITE",
    ),
    "a class of DICOM files": (with_files("other/1.dcm"), r"files of other, such as .*1\.dcm"),
    "many unreadable photos": (
        with_files(*(f"gesund/photo-{number}.jpg" for number in range(10))),
        "cannot read 10 files of gesund",
    ),
    "parts without classes": (without_classes, r"subfolder for each class.*'test', 'train'"),
    "hospitals": (of_hospitals, r"subfolder for each class.*'north', 'south'"),
    "an empty class": (with_empty_class, "no images of .'New folder'"),
}


@pytest.mark.parametrize("kind", REFUSED)
def test_it_names_the_cause(template, tmp_path, kind):
    make, cause = REFUSED[kind]
    make(tmp_path)
    with pytest.raises(ValueError, match=cause):
        template.load_images(tmp_path, ())


def test_what_is_left_out_is_counted_and_named(template, tmp_path, capsys):
    with_files("loose.png", "gesund/broken.png")(tmp_path)
    template.load_images(tmp_path, ())
    first, second = capsys.readouterr().out.splitlines()
    assert first == f"warning: left out 2 file(s): {tmp_path}/loose.png: it is in no class"
    assert second.startswith(f"{tmp_path}/gesund/broken.png: cannot identify")


def test_a_copy_of_a_validation_image_is_not_trained_on(template, tmp_path):
    write(tmp_path / "train")
    write(tmp_path / "valid", numbers=[COUNT])
    shutil.copy(tmp_path / "train/gesund/0.png", tmp_path / "valid/gesund/copy.png")
    train, validation, _ = read(template, tmp_path)
    assert (len(train), len(validation)) == (2 * COUNT - 1, 3)
    assert train.isdisjoint(validation)


def test_the_template_stays_short():
    files = [TEMPLATES["pytorch"] / name for name in ("train.py", "model.py")]
    assert sum(len(file.read_text().splitlines()) for file in files) < 250
