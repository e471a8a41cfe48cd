# Publishes a tagged version: docs/development/publishing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/weekly.yaml

  publish:
    needs: tests
    runs-on: ubuntu-24.04 # has buildah, Helm and gh
    timeout-minutes: 180
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Make room for the image with PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift
      - name: Log in to the repository's registry, whose names are in lower case
        env:
          TOKEN: ${{ github.token }}
        run: |
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >> "$GITHUB_ENV"
          buildah login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
      - run: make release BUILDER=buildah REPOSITORY_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" GIT_TAG="$GITHUB_REF_NAME"
      - run: make publish
        env:
          UV_PUBLISH_TOKEN: ${{ secrets.PYPI_TOKEN }}
      - run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes-file dist/NOTES.md
        env:
          GH_TOKEN: ${{ github.token }}
