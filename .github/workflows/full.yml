# Runs CI, `tests/run --full` and `tests/faults/fuzz/run`: weekly, by hand, and when the release workflow calls it.
# This workflow has never been run.
name: Full

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v6
      - run: tests/faults/fuzz/run 300
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: fuzz-crashes
          path: |
            target/fuzz/crashes
            target/fuzz/*.log

  # All parts get the same seed, also one that is run again on a later date.
  seed:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      first: ${{ steps.seed.outputs.first }}
    steps:
      - uses: actions/checkout@v6
      - id: seed
        run: echo "first=$(tests/tools/full/first-seed)" >>"$GITHUB_OUTPUT"

  full:
    needs: seed
    # A job may take 6 hours, so several share the steps.
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6, 7, 8]
    runs-on: ubuntu-24.04
    timeout-minutes: 355
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Make room for the builds and the backups
        run: rm -rf /unused/*/*
      - uses: actions/checkout@v6
        with:
          # The step operations-from-release builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/tools
      - name: Run this job's steps
        shell: bash
        run: |
          steps="$(tests/run --full --list | split --number "r/$PART" | paste --serial --delimiters ,)"
          tests/run --full --only "$steps"
        env:
          ONCEWIRE_SEED: ${{ needs.seed.outputs.first }}
          PART: ${{ matrix.part }}/${{ strategy.job-total }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: full-${{ matrix.part }}
          path: |
            target/full/*.log
            target/full/*.result

  summary:
    needs: full
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          pattern: full-*
          path: target/full
          merge-multiple: true
      - run: tests/run --full --summary
