# The fast part of ./scripts/lint. Run that once, and then: .venv/bin/pre-commit install
# The hooks use the programs in .venv, so they have the same versions as in CI.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --fix --force-exclude
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: stylua
        name: StyLua
        entry: .venv/bin/stylua
        language: system
        types: [lua]
      - id: sync-client
        name: generate the sync client
        entry: .venv/bin/python scripts/generate_sync_client.py
        language: system
        files: ^coordq/
        pass_filenames: false
      - id: lua-codes
        name: generate the table of Lua codes
        entry: .venv/bin/python scripts/generate_lua_codes.py
        language: system
        files: ^coordq/engine/codes\.py$
        pass_filenames: false
      - id: task-options
        name: generate from the table of task options
        entry: .venv/bin/python scripts/generate_task_options.py
        language: system
        files: ^coordq/work/
        pass_filenames: false
      - id: docs
        name: copy the examples and lists into the pages
        entry: .venv/bin/python scripts/generate_docs.py
        language: system
        files: ^(coordq|docs|lua)/
        pass_filenames: false
