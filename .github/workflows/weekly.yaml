# Runs every test, with all slices. A release calls it too.
name: All tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yaml

  list:
    runs-on: ubuntu-24.04
    outputs:
      targets: ${{ steps.list.outputs.targets }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # This is the version of the EKS example. The tests of gang scheduling need it too.
      - id: list
        run: echo "targets=$(python3 -m tests.slices --numbers | jq -c 'map("test-long FEDCORE_KUBERNETES=1.35 SLICE=\(.)")')" >> "$GITHUB_OUTPUT"

  slices:
    needs: list
    uses: ./.github/workflows/make.yaml
    with:
      targets: ${{ needs.list.outputs.targets }}

  kubernetes-versions:
    uses: ./.github/workflows/make.yaml
    with:
      targets: >-
        ["test-integration test-e2e FEDCORE_KUBERNETES=1.31",
         "test-integration test-e2e FEDCORE_KUBERNETES=1.35",
         "test-integration test-e2e FEDCORE_KUBERNETES=1.37"]

  # The parts of the demo that the test cluster cannot run: Docker, kind, the public images and Grafana.
  demo-on-kind:
    runs-on: ubuntu-24.04 # has Docker, kind, kubectl and Helm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: make demo
      - name: Check that Grafana has the dashboard, and gets the job's metrics
        env:
          KUBECONFIG: .demo/kubeconfig
        run: |
          kubectl port-forward --namespace monitoring deployment/grafana 3000 &
          ask() { curl --silent --show-error --fail --globoff --retry 10 --retry-connrefused "http://localhost:3000/api/$1"; }
          ask dashboards/uid/fedcore-run | jq --exit-status '.dashboard.panels | length > 0'
          ask 'datasources/proxy/uid/prometheus/api/v1/query?query=max_over_time(fedcore_current_round[1h])' | jq --exit-status '.data.result | length > 0'
      - run: make demo-down
      - run: test -z "$(kind get clusters)$(docker ps --all --quiet)"
