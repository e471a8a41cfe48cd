# `make docs` builds the documentation as a site in build/site, and `make docs-serve` serves it. The pages are also read in the repository, so
# links are relative and may lead to any file of the checkout; docs/site/checkout.py adds those files to the site.
site_name: FedCore
site_description: Federated learning on one machine or on Kubernetes. Training continues when workers or the coordinator fail.
docs_dir: docs
site_dir: build/site
strict: true
use_directory_urls: false        # so that the pages also work from the disk

theme:
  name: material
  font: false                    # use the reader's fonts; the site loads nothing from other hosts
  features: [content.code.copy, navigation.indexes, navigation.sections, navigation.top, search.highlight, search.share, search.suggest, toc.follow]
  icon: {logo: material/scale-balance}
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      toggle: {icon: material/weather-sunny, name: Light}

watch: [CHANGELOG.md, CONTRIBUTING.md, docs/site, examples]

exclude_docs: |
  /site/

nav:
  - Start:
      - Overview: README.md
      - Quick start: quickstart.md
      - Your own model in 5 minutes: your-model.md
      - From Python and notebooks: notebook.md
      - Tutorial, a four-center trial: tutorial.md
      - Examples: examples.md
      - FAQ: faq.md
  - Use:
      - Concepts: concepts.md
      - Evaluate a model: evaluation.md
      - Validate a model elsewhere: validation.md
      - Combining options: compatibility.md
      - Glossary: glossary.md
      - Simulated clients: simulation.md
      - Sweeps and partitions: sweeps.md
      - Set up a federation: sites.md
      - The site console: console.md
      - Run a site: site-policy.md
      - Run a hub: hub.md
      - Relays: relays.md
      - What can the organizer learn?: disclosure.md
      - Privacy and secure aggregation: privacy.md
      - Differential privacy: differential-privacy.md
      - Client-level privacy: client-level-privacy.md
      - Outlier workers: odd-workers.md
      - A training that hangs: stalls.md
      - Write a strategy: strategies.md
      - Your training script: scripts.md
      - Coming from Flower: flower.md
      - Tables and their formats: tables.md
      - Federated statistics: statistics.md
      - Regression and survival: regression.md
      - Gradient-boosted trees: boosting.md
      - Predict and export: prediction.md
      - The live page: live-page.md
      - Reports: reports.md
      - The study report: study-report.md
      - The run directory: run-directory.md
      - Object storage: object-storage.md
      - Trackers: trackers.md
  - Operate:
      - Install on Kubernetes: install.md
      - Profiles: profiles.md
      - From a folder to a cluster: submit.md
      - Keep the model, continue a job: job-lifecycle.md
      - Sites on a cluster: gateway.md
      - EKS: eks.md
      - Queue jobs until their quorum fits: gang-scheduling.md
      - With other tools in the cluster: clusters.md
      - Proxies: proxies.md
      - kubectl fedjob: kubectl-fedjob.md
      - Monitoring: monitoring.md
      - Dashboards: dashboards.md
  - Runbooks:
      - All alerts: runbooks/README.md
      - FedCoreQuorumLost: runbooks/FedCoreQuorumLost.md
      - FedCoreCoordinatorDown: runbooks/FedCoreCoordinatorDown.md
      - FedCoreOperatorDown: runbooks/FedCoreOperatorDown.md
      - FedCoreJobFailed: runbooks/FedCoreJobFailed.md
      - FedCoreJobRefused: runbooks/FedCoreJobRefused.md
      - FedCoreRepeatedDisruptions: runbooks/FedCoreRepeatedDisruptions.md
      - FedCoreRoundStalled: runbooks/FedCoreRoundStalled.md
      - FedCoreQuorumAtRisk: runbooks/FedCoreQuorumAtRisk.md
      - FedCoreWorkerLost: runbooks/FedCoreWorkerLost.md
      - FedCoreStaleUpdates: runbooks/FedCoreStaleUpdates.md
      - FedCoreUpdatesRejected: runbooks/FedCoreUpdatesRejected.md
      - FedCoreUnauthorizedRequests: runbooks/FedCoreUnauthorizedRequests.md
      - FedCoreOperatorErrors: runbooks/FedCoreOperatorErrors.md
  - Reference:
      - Job fields: crd.md
      - Events: events.md
      - Metrics: metrics.md
      - Protocol: protocol.md
      - Changelog: checkout/CHANGELOG.md
  - Design decisions:
      - Overview: decisions/README.md
      - Server model: decisions/server-model.md
      - Data path: decisions/data-path.md
      - The mean: decisions/exact-mean.md
      - Lock file: decisions/requirements-lock.md
  - Measurements:
      - Overview: measurements/README.md
      - Benchmarks: benchmarks.md
      - On a cluster: measurements/cluster.md
      - The paper's figures: paper.md
      - Workload policies: measurements/workload.md
      - Accuracy by number of workers: measurements/accuracy-vs-workers.md
  - Contributing:
      - Contributing: checkout/CONTRIBUTING.md
      - Publish a release: publishing.md
      - Architecture: architecture.md
      - The test cluster: development/cluster.md
      - How the documentation is tested: development/docs.md

plugins: [search, offline]
extra_css: [assets/site.css]
extra:
  polyfills: [assets/iframe-worker.js]   # makes the search work from the disk

hooks:
  - docs/site/checkout.py

markdown_extensions:
  - admonition
  - attr_list
  - md_in_html
  - tables
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}   # same anchors as in the repository
  - pymdownx.highlight:
      anchor_linenums: false
  - pymdownx.superfences
  - sane_lists

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  not_found: warn
  anchors: warn
