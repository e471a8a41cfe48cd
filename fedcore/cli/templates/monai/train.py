"""Segment NIfTI volumes with MONAI's 3D U-Net, and pool Dice and HD95 by class.

Each worker's folder has imagesTr/ and labelsTr/, as in the Medical Segmentation Decathlon. Without
a folder, the script makes up volumes. The classes and the network are set in inference.yaml.
"""

import argparse
import json
import math
import os
import shutil
import tempfile
from pathlib import Path

import torch

# MONAI 1.6 needs this decorator to be imported, and PyTorch 2.16 has removed it.
if not hasattr(torch.jit, "interface"):
    torch.jit.interface = lambda code: code

import monai
from monai import transforms
from monai.metrics import compute_hausdorff_distance
from volumes import find_cases, make_up_cases, split

import fedcore
from fedcore import metrics

CONFIG_FILE = Path(__file__).with_name("inference.yaml")
SITE = int(os.environ.get("FEDCORE_WORKER_INDEX", "0"))
PAIR = ["image", "label"]

config = monai.bundle.ConfigParser(monai.bundle.ConfigParser.load_config_file(CONFIG_FILE))
CLASSES = dict(enumerate(config["classes"], start=1))


def load_label(case):
    """Add a case's label map, with the voxels of its file."""
    label = transforms.LoadImage(config["reader"], ensure_channel_first=True)(case["label"])
    if unknown := set(label.unique().tolist()) - {0, *CLASSES}:
        raise ValueError(
            f"{case['label']} has the labels {unknown}; edit classes in inference.yaml"
        )
    return case | {"label": label}


class Patches(torch.utils.data.Dataset):
    """Random patches of each case, which favor its rarer classes."""

    def __init__(self, cases, cached_cases):
        prepare = transforms.Compose(
            [
                config.get_parsed_content("preprocessing"),
                transforms.Lambda(load_label),
                transforms.ResampleToMatchd("label", "image", mode="nearest"),
                transforms.SpatialPadd(PAIR, config["patch_size"]),
            ]
        )
        self.volumes = monai.data.CacheDataset(cases, prepare, cached_cases, progress=False)
        # Add further random transforms here.
        self.crop = transforms.RandCropByLabelClassesd(
            PAIR,
            "label",
            config["patch_size"],
            num_classes=len(CLASSES) + 1,
            num_samples=4,
            warn=False,  # a case may lack a class
        )

    def __len__(self):
        return len(self.volumes)

    def __getitem__(self, index):
        # After a restart, FedCore restores PyTorch's random numbers, but not MONAI's.
        self.crop.set_random_state(int(torch.randint(2**31, ())))
        patches = self.crop(self.volumes[index])
        return [torch.stack([patch[key].as_tensor() for patch in patches]) for key in PAIR]


def hd95(truth, prediction, spacing):
    """Return the 95th percentile of the Hausdorff distance between two masks, in mm."""
    # MONAI's value does not tell the next two cases apart.
    if not truth.any():
        return math.nan  # the case lacks the class; dice counts the false alarms
    if not prediction.any():
        return math.inf  # the report counts it as missed
    distance = compute_hausdorff_distance(
        prediction[None], truth[None], include_background=True, percentile=95, spacing=spacing
    )
    return distance.item()


def evaluate(model, cases, device):
    """Predict whole volumes, and compare them with the labels at their original resolution."""
    if not cases:
        return {"samples": 0}
    preprocess = config.get_parsed_content("preprocessing")
    inferer = config.get_parsed_content("inferer")
    postprocess = config.get_parsed_content("postprocessing")
    model.eval()
    dice, distances = [], []
    for files in cases:
        case = load_label(preprocess(files))
        with torch.no_grad():
            scores = inferer(case["image"][None].to(device), model)[0].cpu()
        # A model that has diverged would seem to predict the background.
        if not scores.isfinite().all():
            return {"samples": len(cases), "dice": math.nan, "hd95": math.nan}
        prediction = postprocess(case | {"pred": scores})["pred"].as_tensor().long()
        truth = case["label"].as_tensor().long()
        spacing = case["label"].pixdim.tolist()
        dice.append(metrics.dice(truth, prediction, labels=CLASSES))
        distances.append([hd95(truth == label, prediction == label, spacing) for label in CLASSES])
    return {
        "samples": len(cases),
        "dice": sum(dice),
        "hd95": metrics.by_class(distances, config["classes"]),
    }


def save_bundle(model, folder):
    for name in ("configs", "models"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    shutil.copyfile(CONFIG_FILE, folder / "configs/inference.yaml")
    metadata = {"monai_version": monai.__version__, "labels": CLASSES}
    (folder / "configs/metadata.json").write_text(json.dumps(metadata), encoding="utf-8")
    torch.save(model.cpu().state_dict(), folder / "models/model.pt")


def main(args, folder):
    cases = find_cases(folder, config["classes"], config["image_channels"])
    train, validation = split(cases)
    loader = torch.utils.data.DataLoader(
        Patches(train, args.cached_cases), args.batch_size, shuffle=True
    )
    device = config.get_parsed_content("device")
    model = config.get_parsed_content("network").to(device)
    optimizer = torch.optim.AdamW(model.parameters(), args.lr)
    loss_function = monai.losses.DiceCELoss(to_onehot_y=True, softmax=True, batch=True)

    # Alone, this is range(args.epochs). In a job, the workers' models are averaged between rounds,
    # and evaluate is called on the result.
    epochs = fedcore.epochs(
        args.epochs,
        model,
        optimizer,
        loader,
        evaluate=lambda: evaluate(model, validation, device),
        agree={"classes": config["classes"], "reader": [config["reader"]]},
    )
    for _epoch in epochs:
        model.train()
        for batch in fedcore.batches(loader):  # lets a round end within an epoch
            # Join the patches of all cases into one batch.
            images, labels = (tensor.flatten(0, 1).to(device) for tensor in batch)
            loss = loss_function(model(images), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            fedcore.log(loss=loss)

    # All workers have the final model, and may share this folder. One of them saves it.
    if SITE == 0:
        save_bundle(model, args.output)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    # In a job, this variable has the path of the worker's own data.
    parser.add_argument("--data", type=Path, default=os.environ.get("FEDCORE_DATA") or None)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--batch-size", type=int, default=1, help="cases; each gives four patches")
    parser.add_argument("--lr", type=float, default=0.003)
    parser.add_argument("--cached-cases", type=int, default=50, help="how many to keep in memory")
    parser.add_argument("--output", type=Path, default="bundle", help="folder for the MONAI bundle")
    args = parser.parse_args()
    if args.data:
        main(args, args.data)
    else:
        print("No --data was given, so this trains on made-up volumes.")
        with tempfile.TemporaryDirectory() as made_up:
            make_up_cases(Path(made_up), 20, list(CLASSES), SITE, config["image_channels"])
            main(args, Path(made_up))
