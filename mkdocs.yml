# The documentation site. ./scripts/docs writes its pages to build/docs, and builds it with Zensical.
site_name: coordq
site_description: A task queue for Python on Redis or Valkey
docs_dir: build/docs
site_dir: build/site

# Nothing is loaded from another host: there are no web fonts, and diagrams are SVG files.
theme:
  font: false
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
  features:
    - content.code.copy
    - navigation.footer
    - navigation.prune
    - navigation.sections
    - navigation.tabs

markdown_extensions:
  - def_list
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.superfences

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_section_style: list
            filters:
              - "!^_"
              - "^__init__$"
              - "!^JSON_"
              # Attributes that the parts of coordq share with each other.
              - "!^(engine|directory|context|judge_handlers|more_queues|turn_async)$"
            inherited_members: true
            line_length: 80
            members_order: source
            merge_init_into_class: true
            show_bases: false
            show_root_full_path: false
            show_root_heading: true
            separate_signature: true
            show_signature_annotations: true
            show_source: false

nav:
  - index.md
  - Start:
      - start/install.md
      - Tutorial:
          - tutorial/first-task.md
          - tutorial/failures.md
          - tutorial/flows.md
          - tutorial/agent.md
          - tutorial/messages.md
          - tutorial/fleet.md
          - tutorial/testing.md
      - Switching to coordq:
          - start/from-celery.md
          - start/from-rq.md
          - start/from-huey-arq-dramatiq.md
          - start/rq-worker.md
      - examples/README.md
  - Agents:
      - Agent frameworks:
          - agents/pydantic-ai.md
          - agents/openai-agents.md
          - agents/langchain.md
          - agents/langgraph.md
          - agents/any-agent.md
          - agents/coding-agents.md
      - Calling models:
          - agents/steps.md
          - agents/rules.md
          - agents/rehearsal.md
          - agents/files.md
          - agents/rewind.md
          - agents/deploys.md
          - agents/approvals.md
          - agents/wait-first.md
          - agents/sagas.md
          - agents/chats.md
          - agents/budgets.md
          - agents/token-limits.md
          - agents/streaming.md
          - agents/chat-pages.md
          - agents/circuit-breakers.md
      - Agents that work together:
          - agents/teamwork.md
          - agents/plan-claims.md
          - agents/jobs.md
          - agents/messages.md
          - agents/sessions.md
          - agents/registry.md
          - agents/routing.md
          - agents/topologies.md
          - agents/combining-results.md
          - agents/plans.md
          - agents/memory.md
      - Protocols:
          - agents/mcp.md
          - agents/coding-teams.md
          - agents/a2a.md
      - Coordination:
          - concepts/coordination.md
          - coordination/consensus.md
          - coordination/etcd.md
          - coordination/hierarchy.md
          - coordination/gossip.md
          - coordination/verdicts.md
  - Guides:
      - Writing tasks:
          - guides/enqueueing.md
          - guides/arguments.md
          - guides/existing-functions.md
          - guides/catalog.md
          - guides/secret-arguments.md
          - guides/results.md
          - guides/retries.md
          - guides/timeouts.md
          - guides/progress.md
          - guides/shared-resources.md
          - guides/middleware.md
          - guides/status-table.md
          - guides/checkpoints.md
          - guides/batches.md
          - guides/large-values.md
      - Deciding when tasks run:
          - guides/delays.md
          - guides/schedules.md
          - guides/priorities.md
          - guides/duplicates.md
          - guides/limits.md
          - guides/order.md
          - guides/tenants.md
          - guides/full-queues.md
          - guides/roles.md
          - guides/cancel.md
      - Combining tasks:
          - guides/flows.md
          - guides/flow-failures.md
          - guides/flow-files.md
          - guides/child-tasks.md
      - Developing:
          - guides/debugging.md
          - guides/testing.md
          - guides/type-checking.md
          - guides/finding-tasks.md
          - guides/ready-made-agents.md
      - Frameworks:
          - guides/django.md
          - guides/fastapi.md
          - guides/flask.md
          - guides/outbox.md
          - guides/gevent.md
          - guides/http-api.md
          - guides/other-languages.md
  - Production:
      - production/checklist.md
      - production/redis.md
      - production/managed-redis.md
      - production/durability.md
      - production/security.md
      - production/tokens.md
      - production/reverse-proxy.md
      - production/workers.md
      - production/preload.md
      - production/supervisors.md
      - production/scaling.md
      - production/deploying.md
      - production/backup.md
      - production/upgrading.md
      - production/logging.md
      - production/history.md
      - production/dashboard.md
      - production/dashboard-mounting.md
      - production/checks.md
      - production/metrics.md
      - production/tracing.md
      - production/data-loss.md
      - production/troubleshooting.md
  - Concepts:
      - concepts/task-lifecycle.md
      - concepts/leases.md
      - concepts/replay.md
      - concepts/choosing.md
      - concepts/backpressure.md
      - concepts/guarantees.md
      - concepts/patches.md
      - concepts/performance.md
      - concepts/glossary.md
  - Reference:
      - reference/client.md
      - reference/task-options.md
      - reference/command-line.md
      - reference/settings.md
      - reference/errors.md
      - reference/events.md
      - reference/metrics.md
      - Python API:
          - reference/api/client.md
          - reference/api/tasks.md
          - reference/api/history.md
          - reference/api/jobs.md
          - reference/api/catalog.md
          - reference/api/queues.md
          - reference/api/dead_letters.md
          - reference/api/limits.md
          - reference/api/tenants.md
          - reference/api/schedules.md
          - reference/api/flows.md
          - reference/api/workers.md
          - reference/api/fleet.md
          - reference/api/breakers.md
          - reference/api/agents.md
          - reference/api/topology.md
          - reference/api/routing.md
          - reference/api/bus.md
          - reference/api/sessions.md
          - reference/api/consensus.md
          - reference/api/gossip.md
          - reference/api/judges.md
          - reference/api/verdicts.md
          - reference/api/memory.md
          - reference/api/plans.md
          - reference/api/agent.md
          - reference/api/context.md
          - reference/api/handlers.md
          - reference/api/flow.md
          - reference/api/task-values.md
          - reference/api/fleet-values.md
          - reference/api/plan-values.md
          - reference/api/coordination-values.md
          - reference/api/errors.md
          - reference/api/testing.md
      - Commands:
          - reference/commands/enqueue.md
          - reference/commands/task.md
          - reference/commands/fleet.md
          - reference/commands/plan.md
          - reference/commands/dev.md
  - Internals:
      - internals/architecture.md
      - internals/task-path.md
      - internals/decisions.md
      - internals/verdict-protocol.md
      - internals/chaos.md
      - internals/redis-keys.md
      - source/lua/README.md
      - source/CONTRIBUTING.md
      - internals/changing-code.md
      - internals/testing.md
      - internals/documentation.md
      - internals/releases.md
      - source/scripts/README.md
      - source/CHANGELOG.md
