# Builds and checks the site. RELEASING.md says how to turn on publishing.
name: Site

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: site-${{ github.ref }}

env:
  RUST_VERSION: "1.100"

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      pages: read
    outputs:
      artifact: ${{ steps.upload.outputs.artifact_id }}
    env:
      ONCEWIRE_CHROMIUM: /usr/bin/google-chrome
      PUBLISH: ${{ vars.PUBLISH_PAGES == 'true' && github.ref == 'refs/heads/main' }}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      # tests/run installs mdBook and the link checker with it.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: tests/run --only site
      - if: env.PUBLISH == 'true'
        id: pages
        uses: actions/configure-pages@v5
      - if: env.PUBLISH == 'true'
        name: Build the site for its real path
        run: PATH="$PWD/target/site-checkers/bin:$PATH" site/build "$BASE_PATH"
        env:
          BASE_PATH: ${{ steps.pages.outputs.base_path }}
      - if: env.PUBLISH == 'true'
        id: upload
        uses: actions/upload-pages-artifact@v4
        with:
          path: target/site

  publish:
    needs: build
    if: needs.build.outputs.artifact != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4
