# What takes too long for each change: the steps of scripts/test-full that ci.yml does not run.
# Also, the agent frameworks have new releases every week, and pyproject.toml allows them. The job
# `adapters` tells us when one of them breaks an adapter or `durable_models`.
# This workflow has been checked with actionlint, but it has not run yet.
name: Weekly

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  adapters:
    name: Adapters on the newest frameworks
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      CONSTRAINTS: "" # the newest releases, instead of the pinned ones
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Run the tests of the adapters and of the other frameworks
        run: >-
          ./scripts/test --level all -n auto
          tests/integrations/any_agent
          tests/integrations/frameworks
          tests/integrations/test_agent_*.py
          tests/integrations/test_pydantic_ai*.py
      - name: List the installed releases
        if: always()
        run: |
          .venv/bin/python -m pip list
          ./scripts/install/frameworks

  full:
    name: ${{ matrix.step }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        step:
          - long
          - upgrade
          - alone
          - rehearsals
          - coding-programs
          - extras
          - soak
          - soak-sentinel
          - soak-cluster
          - soak-losses
          - drill
          - deploys
          - overload
          - scaling
          - bench
          - partition
          - partition-etcd
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # `upgrade` takes the last release from the history
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          # The last one is the default. `extras` installs the wheel on each.
          python-version: |
            3.15
            3.14
      - uses: actions/setup-node@v5
        with:
          node-version: "26"
      - name: Install micromamba, which installs Postgres and other servers
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Allow user namespaces, which Codex's sandbox and the partitions need
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: ./scripts/test-full ${{ matrix.step }}
