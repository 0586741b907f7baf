# The steps of .ci/run as parallel jobs. Each night, also one other soak shard and an audit.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 18 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./kessai check

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run the code of earlier releases
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: ./kessai test

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run the code of earlier releases
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Allow the user namespaces of network drills
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: ./kessai soak --ci

  nightly-shard:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run the code of earlier releases
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: KESSAI_EXTRAS=all ./kessai --version
      - name: Run today's shard
        run: |
          count=$(.venv/bin/python -c 'from tests.soak_shards import SHARDS; print(len(SHARDS))')
          day=$(($(date +%s) / 86400))
          shard=$((2 + day % (count - 1))) # the job `soak` has shard 1
          sudo ./kessai soak --all --shard "$shard" # the test hosts need root
      - name: Keep the evidence of a failure
        if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: evidence
          path: .kessai/evidence
          include-hidden-files: true

  audit:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install pip-audit
      - name: Audit every lock file
        run: git grep -l -e --hash= -- '*.lock' | xargs -t -n 1 pip-audit --disable-pip --require-hashes -r
