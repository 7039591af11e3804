# Builds the release artifacts and attaches them to a draft release. See CONTRIBUTING.md for the next steps.
name: Release

on:
  push:
    tags: ["v*"]
  # A dry run, which builds the artifacts without creating a draft.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    name: ${{ matrix.part }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-latest, part: crates }
          - { os: ubuntu-latest, part: wheel }
          - { os: ubuntu-latest, part: archive x86_64-unknown-linux-musl }
          - { os: ubuntu-24.04-arm, part: archive aarch64-unknown-linux-musl }
          - { os: macos-latest, part: archive aarch64-apple-darwin }
    steps:
      - uses: actions/checkout@v7
      - if: endsWith(matrix.part, 'musl')
        run: sudo apt-get update && sudo apt-get install --yes musl-tools
      - run: .ci/release ${{ matrix.part }}
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.part }}
          path: target/release-files

  draft:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: files
          merge-multiple: true
      - run: gh release create "$GITHUB_REF_NAME" files/* --repo "$GITHUB_REPOSITORY" --draft --verify-tag --generate-notes
        env:
          GH_TOKEN: ${{ github.token }}
