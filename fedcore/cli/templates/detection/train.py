"""Detect objects with a torchvision detector, and report COCO's mAP over all sites.

Each worker's folder has images, and an annotations.json in COCO's format. Without a folder, the
script trains on made-up images.
"""

import argparse
import os
from pathlib import Path

import torch
from data import CocoImages, make_up_images
from model import LABELS, READER, SIZE, make_model
from torch.utils.data import DataLoader

import fedcore
from fedcore.metrics import mean_average_precision

# The model also has outputs for the numbers that LABELS skips. None leaves them out of the mAP.
SCORED = dict.fromkeys(range(max(LABELS))) | LABELS


def load_data(folder):
    """Return the training and the validation images."""
    if folder:
        return CocoImages(Path(folder), held_out=False), CocoImages(Path(folder), held_out=True)
    print("No --data was given, so this trains on made-up images.")
    samples = make_up_images(160, seed=int(os.environ.get("FEDCORE_WORKER_INDEX", "0")))
    return samples[:128], samples[128:]


def collate(samples):
    """Keep images, targets and patients in a tuple each, because images differ in size."""
    return tuple(zip(*samples, strict=True))


def for_training(target, device):
    """Leave out crowds, which torchvision would take for objects, and boxes without an area."""
    boxes = target["boxes"]
    is_object = ~target["iscrowd"] & (boxes[:, 2:] > boxes[:, :2]).all(dim=1)
    return {key: target[key][is_object].to(device) for key in ("boxes", "labels")}


def main(args):
    train, validation = load_data(args.data)
    loader = DataLoader(train, args.batch_size, shuffle=True, collate_fn=collate)

    device = "cuda" if torch.cuda.is_available() else "cpu"
    model = make_model().to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)

    @torch.no_grad()
    def evaluate():
        model.eval()
        targets, detections, patients = [], [], []
        # Take one image at a time: the padding of a batch would change the detections.
        for image, target, patient in validation:
            detections += model([image.to(device)])
            targets.append(target)
            patients.append(patient)
        statistic = mean_average_precision(targets, detections, labels=SCORED, patients=patients)
        return {"samples": len(targets), "map": statistic}

    # Alone, this is range(args.epochs). In a job, the workers' models are averaged between rounds,
    # and evaluate() is called on the result.
    agree = {"labels": sorted(LABELS.items()), "reader": READER, "size": SIZE}
    for _ in fedcore.epochs(args.epochs, model, optimizer, loader, evaluate=evaluate, agree=agree):
        model.train()
        for images, targets, _ in fedcore.batches(loader):  # lets a round end within an epoch
            losses = model(
                [image.to(device) for image in images],
                [for_training(target, device) for target in targets],
            )
            loss = sum(losses.values())
            optimizer.zero_grad()
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            fedcore.log(loss=loss)

    print("mAP on this worker's validation images:", evaluate()["map"].value())
    torch.save(model.cpu().state_dict(), args.output)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    # In a job, this variable has the path of the worker's own data.
    parser.add_argument("--data", default=os.environ.get("FEDCORE_DATA"), help="folder of images")
    parser.add_argument("--epochs", type=int, default=8)
    parser.add_argument("--batch-size", type=int, default=8)
    parser.add_argument("--lr", type=float, default=0.005)
    parser.add_argument("--output", default="detector.pt", help="file to save the model in")
    main(parser.parse_args())
