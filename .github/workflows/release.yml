# Pushing a tag creates a draft release with the archives, wheels, images and Helm chart. Nothing is published to PyPI,
# crates.io or an image registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  version:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - name: The tag is the version of the workspace, and the changelog has its date
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Ex "## ${GITHUB_REF_NAME#v} \([0-9]{4}-[0-9]{2}-[0-9]{2}\)" CHANGELOG.md

  checks:
    needs: version
    uses: ./.github/workflows/checks.yml

  packages:
    needs: version
    uses: ./.github/workflows/packages.yml

  draft:
    needs: [checks, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: packages
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          (cd packages && sha256sum -- *.tar.gz *.whl *.oci.tar *.tgz > SHA256SUMS)
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { is_wanted = $2 == version; next } is_wanted' CHANGELOG.md > notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md packages/*
