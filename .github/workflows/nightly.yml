name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        part: [merge, api, dependents, platforms, assertions, seeds, large, soak]
    uses: ./.github/workflows/run.yml
    with:
      command: cargo install --locked cargo-semver-checks && cargo xtask test --full ${{ matrix.part }}

  advisories:
    uses: ./.github/workflows/run.yml
    with:
      command: cargo xtask deny

  install:
    uses: ./.github/workflows/run.yml
    with:
      command: cargo xtask outside install
