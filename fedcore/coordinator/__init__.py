"""The coordinator process: everything with I/O around `fedcore.engine`.

`main` is the entry point. `start_or_resume` builds the parts from the run directory, and `serving`
runs them; `status_endpoint` has the routes for operators. Read `runtime` first: it feeds inputs to
the engine and carries out the effects.

A worker's request arrives through `server`, and `api` turns it into an input. `reply_plan` says how
the replies of a round are checked and reduced, and `aggregator` computes each new global model.
`storage` keeps the run on disk or in a bucket, and `metrics` serves Prometheus. `assembly` selects
the engine's features. What answers the calls of sites is passed in, see `site_service_interface`.
"""
