# Runs one command as root on Debian 12, whose packages the tests install and whose glibc is the
# oldest that a release needs.
name: Run

on:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      artifacts:
        description: Whether to upload target/artifacts
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      image: rust:1.95-bookworm
      # The tests create namespaces and cgroups, and mount overlay file systems in /tmp.
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v4
        with:
          # `cargo xtask semver` builds the last release.
          fetch-depth: 0
          persist-credentials: false
      - name: Prepare git and the toolchain
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      # ESLint needs a newer Node.js than Debian 12 has.
      - uses: actions/setup-node@v4
        with:
          node-version: 22
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - uses: actions/cache@v4
        with:
          path: /usr/local/cargo/registry
          key: registry-${{ hashFiles('Cargo.lock') }}
      - name: Run the command
        run: sh -c "$COMMAND"
        env:
          COMMAND: ${{ inputs.command }}
      - if: inputs.artifacts
        uses: actions/upload-artifact@v4
        with:
          name: artifacts
          path: target/artifacts
          if-no-files-found: error
