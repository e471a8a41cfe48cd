# Builds a tagged version and creates a draft release. A maintainer publishes it: docs/development/publishing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/weekly.yaml

  draft:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Check that the tag matches the version
        run: test "$GITHUB_REF_NAME" = "v$(python -c 'from fedcore.version import RELEASE; print(RELEASE)')"
      # Images belong in a registry, and GitHub limits a release asset to 2 GiB.
      - run: make release OPTIONS="--without images --downloads $GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes-file CHANGELOG.md
        env:
          GH_TOKEN: ${{ github.token }}
