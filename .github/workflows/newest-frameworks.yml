# The agent frameworks have new releases every week, and pyproject.toml allows them. This tells us
# when one of them breaks an adapter or `durable_models`. A second job takes real coding programs
# through the guides. Neither has run on GitHub yet.
name: Newest frameworks

on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  adapters:
    name: Adapters
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      CONSTRAINTS: "" # the newest releases, instead of the pinned ones
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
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

  coding-programs:
    name: Coding programs
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - uses: actions/setup-node@v5
        with:
          node-version: "22"
      - name: Allow user namespaces, which Codex's sandbox needs
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: ./scripts/test-full coding-programs
