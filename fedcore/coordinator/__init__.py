"""The coordinator process: everything with I/O around `fedcore.engine`.

`main` builds the parts and runs them. Read `runtime` first: it feeds inputs to the engine and
carries out the effects. A worker's request arrives through `server`, and `api` turns it into an
input. `aggregator` computes each new global model, `storage` keeps the run on disk, and `metrics`
serves Prometheus. `assembly` selects the engine's features.

The subpackage `object_storage` keeps a run in an S3 bucket, and `live_page` shows it in a browser.
"""
