"""Segment medical images with nnU-Net, planned for the cases of all sites.

Each worker's folder is a raw dataset of nnU-Net, which dataset.json describes. Without a folder,
the script trains on made-up images.
"""

import argparse
import hashlib
import json
import os
import pickle
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
from cases import find_cases, find_reader, make_up_cases
from nnunetv2.evaluation.evaluate_predictions import compute_tp_fp_fn_tn, region_or_label_to_mask
from nnunetv2.inference.predict_from_raw_data import nnUNetPredictor
from nnunetv2.training.dataloading.nnunet_dataset import comp_blosc2_params, nnUNetDatasetBlosc2
from nnunetv2.training.nnUNetTrainer.nnUNetTrainer import nnUNetTrainer
from planning import plan_across_sites, take_fingerprint

import fedcore
from fedcore.metrics import by_class

FOLDS = 5


def open_cache(root, data, dataset):
    """Point nnU-Net to a folder for its files, and return it. Other data gets another folder."""
    files = sorted([*data.glob("*Tr/*"), *data.glob("*.json")]) if data else []
    stamps = [(file.name, file.stat().st_size, file.stat().st_mtime) for file in files]
    digest = hashlib.sha256(json.dumps([dataset, stamps]).encode()).hexdigest()
    cache = root.absolute() / f"nnunet-{digest[:12]}"
    cache.mkdir(parents=True, exist_ok=True)
    for name in ("raw", "preprocessed", "results"):
        os.environ[f"nnUNet_{name}"] = str(cache / name)
    os.environ.update(nnUNet_n_proc_DA="1")  # the planner takes this for its number of threads
    return cache


def load_fingerprints(cases, cache, pool):
    """Return the fingerprints of the cases. After a restart, don't read the images again."""
    file = cache / "fingerprints.pickle"
    if not file.exists():
        fingerprints = list(pool.map(lambda case: take_fingerprint(*case()), cases.values()))
        partial = file.with_suffix(".partial")
        partial.write_bytes(pickle.dumps(fingerprints))
        partial.rename(file)
    return pickle.loads(file.read_bytes())  # noqa: S301 - the script's own file


def preprocess(cases, trainer, pool):
    """Write the cases as the trainer reads them, unless an earlier start has done so."""
    folder = Path(trainer.preprocessed_dataset_folder)
    plans, configuration = trainer.plans_manager, trainer.configuration_manager
    receipt = folder.with_suffix(".done")
    if receipt.exists() and json.loads(receipt.read_text() or "{}") == plans.plans:
        return
    receipt.unlink(missing_ok=True)
    folder.mkdir(exist_ok=True)

    def write(name):
        preprocessor = configuration.preprocessor_class(verbose=False)
        image, labels, properties = preprocessor.run_case_npy(
            *cases[name](), plans, configuration, trainer.dataset_json
        )
        image, labels = image.astype(np.float32), labels.astype(np.int16)
        blocks, chunks = comp_blosc2_params(image.shape, tuple(configuration.patch_size))
        label_blocks, label_chunks = comp_blosc2_params(
            labels.shape, tuple(configuration.patch_size), labels.itemsize
        )
        path = str(folder / name)
        nnUNetDatasetBlosc2.save_case(
            image, labels, properties, path, chunks, blocks, label_chunks, label_blocks
        )

    list(pool.map(write, cases))
    receipt.write_text(json.dumps(plans.plans))


def choose_split(cases, data, fold, trainer):
    """Return the names of the training cases and of the held-out ones."""
    own_splits = data / "splits_final.json" if data else None
    if own_splits and own_splits.exists():
        # nnU-Net would make up a random split for a fold that the file lacks.
        if fold >= len(json.loads(own_splits.read_text())):
            raise ValueError(f"{own_splits} has no fold {fold}")
        shutil.copyfile(own_splits, Path(trainer.preprocessed_dataset_folder_base, own_splits.name))
    elif len(cases) < FOLDS:
        raise ValueError(f"a site needs at least {FOLDS} cases, or a splits_final.json")
    return trainer.do_split()


def create_trainer(plans, dataset, configuration, fold):
    planned = plans["configurations"]
    configuration = configuration or ("3d_fullres" if "3d_fullres" in planned else "2d")
    if configuration not in planned:
        raise ValueError(f"nnU-Net has planned no {configuration} for these images")
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    return nnUNetTrainer(plans | {"continue_training": False}, configuration, fold, dataset, device)


def list_classes(trainer):
    """Return the label, or the labels of the region, by the name of each class."""
    labels = trainer.dataset_json["labels"]
    return {name: label for name, label in labels.items() if name not in {"background", "ignore"}}


def score(predicted, truth, trainer):
    """Return each class's Dice as nnU-Net defines it: NaN only if neither mask has the class."""
    is_ignored = truth == trainer.label_manager.ignore_label
    scores = []
    for label in list_classes(trainer).values():
        masks = region_or_label_to_mask(truth, label), region_or_label_to_mask(predicted, label)
        hits, false_alarms, misses, _ = compute_tp_fp_fn_tn(*masks, is_ignored)
        both_areas = 2 * hits + false_alarms + misses
        scores.append(2 * hits / both_areas if both_areas else np.nan)
    return scores


def evaluate(trainer, network, held_out):
    """Predict whole cases as nnUNetv2_predict does, and score them at their own resolution."""
    predictor = nnUNetPredictor(device=trainer.device, allow_tqdm=False)
    predictor.manual_initialization(
        network,
        trainer.plans_manager,
        trainer.configuration_manager,
        [network.state_dict()],
        trainer.dataset_json,
        type(trainer).__name__,
        trainer.inference_allowed_mirroring_axes,
    )
    trainer.set_deep_supervision_enabled(False)
    classes = list_classes(trainer)
    scores, present = [], []
    for case in held_out:
        image, truth, properties = case()
        predicted = predictor.predict_single_npy_array(image, properties)
        scores.append(score(predicted, truth[0], trainer))
        present.append([np.isin(truth, label).any() for label in classes.values()])
    trainer.set_deep_supervision_enabled(True)
    return {"samples": len(held_out), "dice": by_class(scores, list(classes), present=present)}


def save_model(trainer, folder):
    """Write the folder that nnU-Net's predictor loads."""
    fold_folder = folder / f"fold_{trainer.fold}"
    fold_folder.mkdir(parents=True, exist_ok=True)
    (folder / "plans.json").write_text(json.dumps(trainer.plans_manager.plans, indent=2))
    (folder / "dataset.json").write_text(json.dumps(trainer.dataset_json, indent=2))
    trainer.optimizer.state.clear()  # the momentum comes from this site's cases alone
    trainer.save_checkpoint(str(fold_folder / "checkpoint_final.pth"))


def main(args):
    dataset = json.loads(Path(__file__).with_name("dataset.json").read_text())
    reader = find_reader(dataset).__name__
    site = int(os.environ.get("FEDCORE_WORKER_INDEX", "0"))
    if args.data:
        cases = find_cases(args.data, dataset)
    else:
        print("No --data was given, so this uses made-up images.")
        cases = make_up_cases(site, dataset)

    # Plan together with the other sites, and preprocess this site's cases.
    cache = open_cache(args.cache, args.data, dataset)
    with ThreadPoolExecutor(max(args.processes, 1)) as pool:
        plans = plan_across_sites(load_fingerprints(cases, cache, pool), dataset)
        trainer = create_trainer(plans, dataset, args.configuration, args.fold)
        preprocess(cases, trainer, pool)
    training, held_out = choose_split(cases, args.data, args.fold, trainer)

    os.environ.update(nnUNet_n_proc_DA=str(args.processes))
    trainer.num_epochs = args.epochs
    trainer.initialize()
    batches, _ = trainer.get_dataloaders()
    network = getattr(trainer.network, "_orig_mod", trainer.network)  # without torch.compile
    iterations = args.iterations or (trainer.num_iterations_per_epoch if args.data else 10)

    # Alone, this is range(args.epochs). In a job, the workers' models are averaged between rounds,
    # and evaluate() is called on the result.
    epochs = fedcore.epochs(
        args.epochs,
        network,
        trainer.optimizer,
        trainer.lr_scheduler,
        trainer.grad_scaler,
        samples=len(training),
        evaluate=lambda: evaluate(trainer, network, [cases[name] for name in held_out]),
        agree={"plans": plans, "dataset": dataset, "reader": reader},
    )
    for epoch in epochs:
        trainer.network.train()
        trainer.lr_scheduler.step(epoch)
        for _ in range(iterations):
            fedcore.log(loss=trainer.train_step(next(batches))["loss"])

    if site == 0:  # workers on one machine share the project's folder
        save_model(trainer, args.output)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    # In a job, this variable has the path of the worker's own data.
    parser.add_argument("--data", type=Path, default=os.environ.get("FEDCORE_DATA"))
    parser.add_argument("--cache", type=Path, default=".cache", help="for preprocessed cases")
    parser.add_argument("--output", type=Path, default="model", help="folder to save the model in")
    parser.add_argument(
        "--configuration", choices=["2d", "3d_fullres", "3d_lowres"], help="default: by the images"
    )
    parser.add_argument("--fold", type=int, default=0, choices=range(FOLDS), help="to hold out")
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument(
        "--iterations", type=int, help="in an epoch; default: 250, or 10 if made up"
    )
    parser.add_argument("--processes", type=int, default=0, help="to preprocess and augment with")
    main(parser.parse_args())
