"""Run a built-in analysis as a whole job in this process, and record what its sites receive."""

from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import polars as pl
from safetensors.numpy import load

from fedcore.shipping.archive import read_archive
from fedcore.worker.session import Session
from fedcore_studies.federation.final_model import FinalModel
from fedcore_studies.federation.offers import MAX_RESULTS_BYTES
from fedcore_studies.federation.site_results import pack_results
from tests.reference.harness import Cluster, run_job
from tests.reference.jobs import Faults, Scenario


class Received(NamedTuple):
    run_dir: Path
    downloads: list[dict]
    """The tensors of each file that a worker has downloaded, and those of the final model."""
    files: dict[str, bytes]
    """The archive of the results."""


def run_and_record(folder, analysis, tables, codebook, parameters, options=()):
    """Run a job with a worker for each table. ``options`` are further fields, by their paths."""
    folder.mkdir(exist_ok=True)
    for index, table in enumerate(tables):
        pl.DataFrame(table).write_parquet(folder / f"{index}.parquet")
    spec = {
        "task.analysis": analysis,
        "task.parameters": parameters,
        "study.codebook": codebook,
        "workers.replicas": len(tables),
        **dict(options),
    }
    downloads = []

    def with_table(cluster, index, attempt, original=Cluster._worker_options):
        table = folder / f"{index}.parquet"
        return original(cluster, index, attempt).model_copy(update={"data_dir": table})

    # Unlike the transport's download, this also sees a file that comes attached to a reply.
    def download(*arguments, original=Session.download):
        file = original(*arguments)
        downloads.append(load(bytes(file)))
        return file

    with (
        patch.object(Cluster, "_worker_options", with_table),
        patch.object(Session, "download", download),
    ):
        record = run_job(Scenario(0, spec, Faults()), folder)
    assert record.summary["phase"] == "Succeeded", record.summary["message"]

    # A site's agent asks for these once the job has ended.
    run_dir = folder / "run"
    downloads.append(load(FinalModel(run_dir)._file.read_bytes()))
    archive = read_archive(pack_results(run_dir), None, MAX_RESULTS_BYTES)
    return Received(run_dir, downloads, {name: file.content for name, file in archive.items()})
