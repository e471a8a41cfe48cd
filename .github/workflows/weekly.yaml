# Runs every lane and shard. A release calls it too.
name: All tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  lanes:
    uses: ./.github/workflows/tests.yaml

  list:
    runs-on: ubuntu-24.04
    outputs:
      targets: ${{ steps.list.outputs.targets }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "targets=$(make list-shards | jq -cnR '[inputs | "shard-" + .]')" >> "$GITHUB_OUTPUT"

  shards:
    needs: list
    uses: ./.github/workflows/make.yaml
    with:
      targets: ${{ needs.list.outputs.targets }}

  kubernetes-versions:
    uses: ./.github/workflows/make.yaml
    with:
      targets: '["e2e FEDCORE_KUBERNETES=1.31", "e2e FEDCORE_KUBERNETES=1.35", "e2e FEDCORE_KUBERNETES=1.37"]'

  # The gang scheduler is made for one version of Kubernetes, and its tests are skipped on others.
  gang-scheduling:
    uses: ./.github/workflows/make.yaml
    with:
      targets: '["shard-cluster-scale FEDCORE_KUBERNETES=1.35"]'
