name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    uses: ./.github/workflows/run.yml
    with:
      command: .ci/run

  msrv:
    uses: ./.github/workflows/run.yml
    with:
      command: cargo xtask msrv

  # Without the advisories, so that a new one does not fail an unrelated change.
  deny:
    uses: ./.github/workflows/run.yml
    with:
      command: cargo xtask deny bans licenses sources
