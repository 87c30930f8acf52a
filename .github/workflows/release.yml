# Builds and tests the packages for each platform. For a tag, it also runs the full tests, and then publishes to the registries
# that the owner has turned on. See RELEASING.md. This workflow has never been run.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

# The name must differ from that of the group in ci.yml, which this workflow calls.
concurrency:
  group: publish-${{ github.ref }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: scripts/release check "$TAG"
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}

  full:
    if: github.ref_type == 'tag'
    needs: check
    uses: ./.github/workflows/full.yml

  package:
    needs: check
    strategy:
      fail-fast: false
      matrix:
        # The only list of platforms. The npm package and the image get those that are built here.
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: "1.100"
      DEBEMAIL: ${{ github.repository_owner }}@users.noreply.github.com
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: scripts/package
      - name: Install and test the wheel and the npm package
        run: |
          npm ci --prefix tests/operations/packages
          ONCEWIRE_PACKAGES_DIR="$PWD/target/packages" node --test --test-reporter=spec tests/operations/packages/packages.test.js
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages/oncewire*
          if-no-files-found: error
          overwrite: true

  assemble:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/publish
      - run: npm ci --prefix clients/typescript
      - run: scripts/release assemble target/publish
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/publish
          if-no-files-found: error
          overwrite: true

  # Only the jobs below may publish, each to one place. They build no program.

  github:
    needs: [assemble, full]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Publish the files as a release on GitHub
        run: |
          notes="See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$TAG/docs/changelog.md)."
          gh release view "$TAG" || gh release create "$TAG" --draft --verify-tag --title "$TAG" --notes "$notes"
          # The files of a published release stay as they are.
          is_draft="$(gh release view "$TAG" --json isDraft --jq .isDraft)"
          [[ $is_draft == true ]] || exit 0
          gh release upload "$TAG" --clobber oncewire* SHA256SUMS
          gh release edit "$TAG" --draft=false
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          TAG: ${{ github.ref_name }}

  npm:
    if: vars.PUBLISH_NPM == 'true'
    needs: [assemble, full]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    environment: npm
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          # Trusted publishing needs npm 11.5.1 or later.
          node-version: 26
          registry-url: https://registry.npmjs.org
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/publish
      - run: scripts/release npm target/publish
        env:
          # npm uses it only for a package that does not trust this workflow yet.
          NODE_AUTH_TOKEN: ${{ secrets.NPM_TOKEN }}

  pypi:
    if: vars.PUBLISH_PYPI == 'true'
    needs: [assemble, full]
    strategy:
      fail-fast: false
      matrix:
        project: [oncewire, oncewire-client]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    # PyPI lets a workflow create only one new project from each environment.
    environment: pypi-${{ matrix.project }}
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/publish
      - run: scripts/release pypi target/publish "$PROJECT"
        env:
          PROJECT: ${{ matrix.project }}

  ghcr:
    if: vars.PUBLISH_GHCR == 'true'
    needs: [assemble, full]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: target/publish
      # The runner has skopeo and Helm.
      - run: scripts/release oci target/publish "ghcr.io/$GITHUB_REPOSITORY_OWNER"
        env:
          OCI_USER: ${{ github.actor }}
          OCI_PASSWORD: ${{ github.token }}
