"""The lanes and shards. A test belongs to the first one that takes it.

A shard should take about ten minutes on two cores. build/lanes/ has the time of each test.
"""

from tests.lanes.groups import Group

_PRIVACY_AND_CONSENT = """
    privacy/ fuzzing/ devices/ studies/fuzzing/ studies/sandbox/ studies/federation/
    aggregation/test_masked_mean.py engine/test_masked_sum.py client/test_seeds.py
    studies/analyses/regression/test_attacks.py
    studies/analyses/regression/test_blocks.py::test_a_space_in_blocks_declines
    studies/analyses/regression/test_private_covariance.py
    studies/analyses/statistics/test_suppression.py
    studies/cli/test_site.py docs/test_disclosure.py reporting/test_results_by_site.py
    faults/hostile/ faults/test_masked_sums.py faults/test_sites.py faults/test_hub_and_sites.py
    integrations/scripts/test_opacus.py jobs/local/test_privacy.py
    tasks/test_poisson_sampling.py tasks/test_private_steps.py tasks/torch/test_private_task.py
    worker/test_canary.py worker/test_distrust.py worker/test_malicious_coordinator.py
    coordinator/storage/test_lost_work.py
    faults/test_odd_workers.py::test_an_update_is_clipped_before_it_is_masked
    integrations/scripts/test_scripts.py::test_a_script_that_imports_opacus
    simulation/test_baselines.py::test_with_secure_aggregation
    strategy/test_changed_code.py::test_sites_must_approve
    strategy/test_processes.py::test_validate_refuses_single_replies
"""
_STORIES_WITH_PROCESSES = """
    faults/test_coordinator.py faults/test_workers.py jobs/contract/test_contract.py::test_on_this
    integrations/scripts/test_without_posix.py test_loaded_modules.py stored/
"""
_STORIES_ON_A_CLUSTER = """
    e2e/test_operator.py::test_a_job_is_applied_and_trained
    e2e/test_operator.py::test_without_a_volume_an_evicted_coordinator
    e2e/test_faults.py::test_a_killed_worker
    e2e/test_mnist.py::test_pods_train_with_differential_privacy
    e2e/test_gateway.py e2e/test_isolation.py e2e/test_team_data.py
"""

LANES = [
    Group("fast", "fast"),
    Group("installations", "slow", "installations/"),
    Group("processes", "slow", _PRIVACY_AND_CONSENT + _STORIES_WITH_PROCESSES),
    Group("cluster", "e2e", _STORIES_ON_A_CLUSTER),
]

_TRAINING = """
    fedcore/aggregation/ fedcore/client/ fedcore/coordinator/ fedcore/engine/ fedcore/metrics/
    fedcore/privacy/ fedcore/protocol/ fedcore/simulation/ fedcore/spec/ fedcore/strategy/
    fedcore/sums/ fedcore/tasks/ fedcore/worker/
"""
_PROCESSES = "fedcore/_util/ fedcore/http_server/ fedcore/runs/ fedcore/supervision/"
_STUDIES = "studies/fedcore_studies/"
_SITES = f"{_STUDIES}analyses/ {_STUDIES}federation/ fedcore/privacy/ fedcore/worker/"
_SCRIPTS = "fedcore/integrations/scripts/"
_FRAMEWORKS = f"{_SCRIPTS} fedcore/tasks/ fedcore/cli/templates/ {_STUDIES}cli/templates/"
_KUBERNETES = """
    operator/ charts/ crds/ images/ fedcore/spec/ fedcore/jobs/kubernetes/ fedcore/cli/fedjob/
    tests/cluster/ tests/e2e/
"""

SHARDS = [
    Group("floors", "long", "installations/", "hatch_build.py"),
    Group(
        "mutations",
        "long",
        "reference/ fuzzing/ studies/fuzzing/",
        f"{_TRAINING} {_SITES} {_SCRIPTS}",
    ),
    Group("detection", "long", "metrics/test_detection", "fedcore/metrics/"),
    Group(
        "training",
        "slow long",
        """reference/ _util/ aggregation/ client/ coordinator/ engine/ http_server/ metrics/
        privacy/ protocol/ simulation/ spec/ strategy/ sums/ tasks/ worker/""",
        _SCRIPTS,
    ),
    Group("devices", "long", "devices/", _FRAMEWORKS),
    Group("faults", "slow long", "faults/ runs/ supervision/", f"{_TRAINING} {_PROCESSES}"),
    Group("jobs", "slow long", "jobs/ cli/ reporting/ shipping/ integrations/", _PROCESSES),
    Group(
        "slurm",
        "long",
        "studies/slurm/",
        f"{_STUDIES}sandbox/ {_STUDIES}federation/site/ fedcore/worker/",
    ),
    Group("studies", "slow long", "studies/", "fedcore/extension.py"),
    Group("docs", "slow long", "docs/ examples/", "README.md fedcore/cli/"),
    Group(
        "tools",
        "slow long",
        "bench/ cluster/ dashboards/ demo/ images/ lanes/ operator/ test_",
        """.github/ charts/ hack/demo/ fedcore/version.py fedcore/__init__.py fedcore/spec/loading/
        fedcore/http_server/ fedcore/coordinator/server/ fedcore/shipping/""",
    ),
    # On Kubernetes.
    Group("api-server", "apiserver", covers=_KUBERNETES),
    Group(
        "cluster-faults",
        "e2e long-e2e",
        "e2e/test_faults.py e2e/test_leaving.py e2e/test_operator.py",
        _KUBERNETES,
    ),
    Group(
        "cluster-outages",
        "long-e2e",
        "e2e/test_backup.py e2e/test_node_loss.py e2e/test_operator_kills.py",
        _KUBERNETES,
    ),
    Group(
        "cluster-sites",
        "long-e2e",
        """e2e/test_canary.py e2e/test_certificates.py e2e/test_gateway.py e2e/test_ipv6.py
        e2e/test_isolation.py e2e/test_site_sandbox.py""",
        f"{_KUBERNETES} studies/fedcore_studies/federation/ studies/fedcore_studies/sandbox/",
    ),
    Group(
        "cluster-install",
        "e2e long-e2e",
        "e2e/test_docs.py e2e/test_lifecycle.py e2e/test_profiles.py",
        _KUBERNETES,
    ),
    Group("cluster-helm-test", "long-e2e", "e2e/test_helm_test.py", _KUBERNETES),
    Group(
        "cluster-upgrade",
        "long-e2e",
        "e2e/test_upgrade.py",
        f"{_KUBERNETES} fedcore/protocol/ fedcore/runs/ {_STUDIES}federation/ {_STUDIES}gateway.py",
    ),
    Group("cluster-start-model", "long-e2e", "e2e/test_start_model.py", _KUBERNETES),
    Group(
        "cluster-scale", "long-e2e", "e2e/test_gang_scheduling.py e2e/test_scale.py", _KUBERNETES
    ),
    Group(
        "cluster-pytorch",
        "e2e long-e2e",
        "e2e/test_images.py e2e/test_pytorch.py e2e/test_story.py",
        _KUBERNETES,
    ),
    Group(
        "cluster-team-images",
        "long-e2e",
        "e2e/test_team_images.py",
        f"{_KUBERNETES} fedcore/shipping/ fedcore/tasks/torch/",
    ),
    Group(
        "cluster-release",
        "long-e2e",
        "cluster/ e2e/test_registry.py e2e/test_release.py",
        "hack/release/ images/",
    ),
    Group("cluster-demo", "long-e2e", "e2e/test_demo.py", f"{_KUBERNETES} hack/demo/"),
    Group(
        "cluster-retraining",
        "long-e2e",
        "e2e/test_disks.py e2e/test_retraining.py",
        f"{_KUBERNETES} examples/retraining/",
    ),
    Group("cluster-deletions", "long-e2e", "e2e/test_deletions.py", f"{_KUBERNETES} examples/eks/"),
    Group(
        "cluster-volumes",
        "long-e2e",
        "e2e/test_state_volumes.py",
        f"{_KUBERNETES} fedcore/engine/features/client_states.py",
    ),
    Group("cluster-kueue", "long-e2e", "e2e/test_kueue.py", _KUBERNETES),
    Group("cluster-spot", "long-e2e", "e2e/test_spot_nodes.py", f"{_KUBERNETES} fedcore/worker/"),
    Group("cluster-contract", "e2e long-e2e", "e2e/test_contract.py", _KUBERNETES),
    Group("cluster-jobs", "e2e long-e2e", "e2e/", _KUBERNETES),
    # In environments of their own.
    Group("examples-flower", "examples", "integrations/flower/", "examples/flower/"),
    Group(
        "examples-studies",
        "examples",
        """examples/test_against_r.py examples/test_export.py examples/test_expressions_in_r.py
        examples/test_three_sites.py examples/test_trial""",
        f"{_SITES} studies/fedcore_studies/jobs/study/",
    ),
    Group(
        "examples-trainers",
        "examples",
        "examples/test_trainer examples/test_lora examples/test_stragglers.py",
        _FRAMEWORKS,
    ),
    Group(
        "examples-imaging", "examples", "examples/test_imaging_", f"{_FRAMEWORKS} fedcore/metrics/"
    ),
    Group("examples-libraries", "examples", "examples/test_library_", _FRAMEWORKS),
    Group("examples-recipes", "examples", "examples/ integrations/scripts/", _FRAMEWORKS),
    # Random seeds. The Makefile gives these two a time budget.
    Group("random", "seeds", "reference/ operator/", f"{_TRAINING} {_SCRIPTS}"),
    Group("fuzzing", "seeds", "fuzzing/ studies/", _SITES),
]
GROUPS = {group.name: group for group in LANES + SHARDS}

SAMPLED = (
    "mutations",
    "detection",
    "training",
    "devices",
    "faults",
    "jobs",
    "studies",
    "docs",
    "tools",
)
"""The shards from which `make sample` draws. They need no cluster or environment of their own."""

_USED_BY_ALL = ("pyproject.toml", "requirements.lock", "tests/conftest.py", "tests/support/")


def group_of(test_id, tier):
    """Return the lane or shard of a test, or None."""
    return next((group for group in GROUPS.values() if group.takes(test_id, tier)), None)


def shards_for(changed_paths):
    """Return the shards that test these files."""
    if any(path.startswith(_USED_BY_ALL) for path in changed_paths):
        return SHARDS
    return [shard for shard in SHARDS if any(map(shard.is_affected_by, changed_paths))]
