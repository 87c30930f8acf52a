name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  RUST_VERSION: "1.100"

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian packages and mount small file systems.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/tools
      - run: .ci/run
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: test-logs
          path: target/test-logs/*.log

  # The steps for which .ci/run has no time.
  slow-steps:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/tools
      # --only installs no system package, and skips a step that lacks one.
      - run: tests/run --all --prepare
      - run: tests/run --only packages,operations,orders,ai-chat,firefox,outbox,docs-go,generators,autobahn
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: test-logs-slow-steps
          path: target/test-logs/*.log

  # The sample of the .NET guide, with Azure's packages from NuGet. This job has never been run, so it must not block a
  # release, which calls this workflow. Remove `continue-on-error` once it has passed.
  dotnet:
    runs-on: ubuntu-24.04
    continue-on-error: true
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-dotnet@v5
        with:
          dotnet-version: "10.0.x"
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: cargo build --locked --bin oncewire
      - run: node --test --test-reporter=spec --test-force-exit tests/docs/dotnet/sample.test.js
        # A hang must end here. The limit of the job would cancel it, and stop a release.
        timeout-minutes: 10

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check advisories

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: rustup toolchain install "$RUST_VERSION" --profile minimal && rustup default "$RUST_VERSION"
      - run: cargo check --locked --workspace --all-targets
        env:
          RUSTFLAGS: -Dwarnings
      # The tests have never run on macOS. Remove `continue-on-error` once they pass.
      - name: Run the default tests with the system's bash 3.2
        run: /bin/bash tests/run
        continue-on-error: true
        # A hang must end here. The limit of the job would fail it, and stop a release.
        timeout-minutes: 35
      - uses: actions/upload-artifact@v7
        with:
          name: test-logs-macos
          path: target/test-logs/*.log
