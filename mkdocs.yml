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
  features: [content.code.copy, navigation.indexes, navigation.sections, navigation.tabs, navigation.top, search.highlight, search.share, search.suggest, toc.follow]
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

watch: [CHANGELOG.md, CONTRIBUTING.md, docs/site, examples, fedcore, studies]

exclude_docs: |
  /site/

nav:
  - Home: README.md
  - Tutorials:
      - Run your first job: tutorials/quickstart.md
      - Watch the operator at work: tutorials/demo.md
      - Train your own model: tutorials/your-model.md
  - How-to guides:
      - For researchers:
          - Federate a training script: guides/scripts.md
          - Share a scaler and class weights: guides/preprocessing.md
          - Recipes for other training loops: guides/recipes.md
          - Segmentation and detection: guides/imaging.md
          - Fine-tune a language model with LoRA: guides/lora.md
          - Train a large model: guides/large-models.md
          - Export a script's model: guides/export.md
          - Train on a GPU: guides/gpus.md
          - Train on several machines: guides/machines.md
          - Run a Flower app: guides/flower.md
          - Run jobs from Python or a notebook: guides/notebook.md
          - Evaluate a model during training: guides/evaluation.md
          - Watch a run and read its report: guides/reports.md
          - Resume a run or add rounds: guides/continue.md
          - Start from a model: guides/start-from-a-model.md
          - Retrain on a schedule: guides/retraining.md
          - Simulate many clients with non-IID data: guides/simulation.md
          - Choose an algorithm: guides/algorithms.md
          - Compare settings: guides/sweeps.md
          - Write your own algorithm: guides/strategies.md
          - Add differential privacy: guides/differential-privacy.md
          - Speed up a job with stragglers: guides/slow-workers.md
          - Recover from crashes and client dropout: guides/failures.md
          - Limit outliers and poisoned updates: guides/outliers.md
          - Train over a slow link: guides/compression.md
      - For platform engineers:
          - Install on Kubernetes: guides/install.md
          - Install on Amazon EKS: guides/eks.md
          - Submit a project to a cluster: guides/submit.md
          - Train in your own image: guides/images.md
          - Set up Prometheus and Grafana: guides/monitoring.md
          - Store checkpoints and models: guides/storage.md
          - Back up jobs and move them to a new cluster: guides/backup.md
          - Offer GPUs and data through profiles: guides/profiles.md
          - Run on spot and unreliable nodes: guides/spot-nodes.md
          - Queue jobs with Kueue or gang scheduling: guides/queues.md
          - Work with meshes, policies and GitOps: guides/cluster-tools.md
          - Connect through a proxy: guides/proxies.md
      - Troubleshoot a job: guides/troubleshooting.md
  - Explanation:
      - How a job works: explanation/concepts.md
      - How secure aggregation works: explanation/secure-aggregation.md
      - What differential privacy guarantees: explanation/differential-privacy.md
      - Benchmarks: benchmarks.md
      - Experiments: explanation/experiments.md
      - FAQ: explanation/faq.md
  - Reference:
      - Python API: reference/api.md
      - Command line: reference/cli.md
      - Job fields: reference/job.md
      - Parameters, arguments and variables: reference/parameters.md
      - Option compatibility: reference/compatibility.md
      - Project templates: reference/templates.md
      - Client state and tensor roles: reference/client-state.md
      - Script and trainer support: reference/scripts.md
      - Public scripts we tried: reference/public-scripts.md
      - Known faults of other libraries: reference/known-faults.md
      - Flower support: reference/flower.md
      - Model metrics and baselines: reference/evaluation.md
      - Timeouts, recovery and balancing: reference/timing.md
      - Limits on input: reference/limits.md
      - Run directory and exit codes: reference/run-directory.md
      - Helm chart: reference/chart.md
      - Prometheus metrics: reference/metrics.md
      - Dashboard panels: reference/dashboards.md
      - Events: reference/events.md
      - Wire protocol: reference/protocol.md
      - Stability and upgrades: reference/stability.md
      - Glossary: reference/glossary.md
      - Changelog: checkout/CHANGELOG.md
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
  - Studies:
      - A multi-center study, start to finish: tutorials/study.md
      - For study organizers:
          - Invite sites to a federation: guides/federation.md
          - Run and maintain a hub: guides/hub.md
          - Compute descriptive statistics: guides/statistics.md
          - Fit a regression or survival model: guides/regression.md
          - Train gradient-boosted trees: guides/boosting.md
          - Validate a model at another site: guides/validation.md
          - Make predictions and export a model: guides/prediction.md
          - Analyze a study from a notebook: guides/study-session.md
          - Write up a study for publication: guides/study-report.md
      - For data stewards:
          - Join a study and run your site: guides/join.md
          - Train on a Slurm cluster: guides/slurm.md
          - Review and approve a request: guides/approve.md
          - See what has left your site: guides/history.md
      - For platform engineers:
          - Connect outside sites to a cluster: guides/gateway.md
      - Explanation:
          - What can the organizer learn?: explanation/disclosure.md
          - How a site confines code: explanation/sandbox.md
          - Published analyses, reproduced: explanation/reproductions.md
      - Reference:
          - Built-in analyses: reference/analyses.md
          - Codebook and mapping: reference/codebook.md
          - Table formats: reference/tables.md
          - Site policy: reference/site-policy.md
      - Development:
          - Add an analysis: development/analyses.md
  - Development:
      - Contributing: checkout/CONTRIBUTING.md
      - Architecture: development/architecture.md
      - Design decisions: development/decisions.md
      - Change a stored format: development/stored-formats.md
      - Random tests: development/random-tests.md
      - The test cluster: development/cluster.md
      - Write documentation: development/docs.md
      - Publish a release: development/publishing.md

plugins:
  - search
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [., studies]
          options:
            docstring_style: numpy
            docstring_section_style: list
            filters: public
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_source: false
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
