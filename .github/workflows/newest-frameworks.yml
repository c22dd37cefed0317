# The agent frameworks have new releases every week, and pyproject.toml allows them. This tells us
# when one of them breaks an adapter. It has not run on GitHub yet.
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
    timeout-minutes: 30
    env:
      CONSTRAINTS: "" # the newest releases, instead of those in constraints.txt
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.13"
      - name: Run the tests of the adapters
        run: >-
          ./scripts/test --level all -n auto
          tests/integrations/frameworks
          tests/integrations/test_agent_*.py
          tests/integrations/test_pydantic_ai*.py
      - name: List the installed releases
        if: always()
        run: .venv/bin/python -m pip list
