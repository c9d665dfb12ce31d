# Attaches the downloads to a draft release, which a maintainer then publishes.
# This workflow has never run, but its two make targets have.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # The binary needs libraries as new as those of its build host, so it is built on Debian 12. The next step
      # needs the licences of the crates that this one downloads.
      - name: make dist
        run: |
          docker run --rm --init --volume "$PWD:/src" --volume "$HOME/.cargo/registry:/usr/local/cargo/registry" \
            --workdir /src rust:1.95.0-bookworm bash -euc '
            git config --global --add safe.directory /src
            apt-get update
            apt-get install -y libclang-dev
            rustup component add llvm-tools
            make dist CARGO_FLAGS=--locked'
          sudo chown -R "$USER" .
      - run: make release TAG="$GITHUB_REF_NAME"
      - name: Create the draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sed -n "/^## ${GITHUB_REF_NAME#v} /,/^## /{/^## /!p}" CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md target/dist/release/*
