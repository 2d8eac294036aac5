name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  dist:
    uses: ./.github/workflows/run.yml
    with:
      command: cargo xtask deny && cargo xtask dist && cargo xtask test-dist
      artifacts: true

  draft:
    needs: dist
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: artifacts
      - name: Check that the tag is the manifest's version
        run: test -f "luthier_${GITHUB_REF_NAME#v}_amd64.deb"
      - name: Draft the release
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
