# Publishes a tag. docs/releasing.md has the steps before it.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    # Programs that are built on Debian 12 also run on RHEL 9.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          # The version of a package has the number of commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask release check "$GITHUB_REF_NAME"
      - run: cargo xtask package
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: target/packages
          if-no-files-found: error

  try:
    needs: build
    strategy:
      matrix:
        image: ["debian:13", "almalinux:9"]
        computer:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.computer.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: ${{ matrix.computer.architecture }}
          path: target/packages
      - run: cargo xtask release try ${{ matrix.image }}

  publish:
    needs: try
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      # One after the other, because both have the files that depend on no architecture.
      - uses: actions/download-artifact@v4
        with:
          name: arm64
          path: target/packages
      - uses: actions/download-artifact@v4
        with:
          name: amd64
          path: target/packages
      - run: cargo xtask release publish "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
