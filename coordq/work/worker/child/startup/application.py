"""Imports a worker's agents, and holds them with the metadata that is computed from their code."""

from __future__ import annotations

import sys
from functools import cached_property
from pathlib import Path

from coordq.engine.codes import END_NOTICE
from coordq.errors import invalid_agent
from coordq.work.handlers import default_client
from coordq.work.handlers.agent import Agent, handlers_and_listeners
from coordq.work.tasks.catalog.late_declarations import ShardDeclaration
from coordq.work.worker.blocked_timeouts import retry_rules
from coordq.work.worker.child.claiming.claim_filter import served_queues
from coordq.work.worker.child.claiming.late_options import declarations_of
from coordq.work.worker.child.claiming.rerouter import code_version
from coordq.work.worker.child.containment.working_directory import working_directory
from coordq.work.worker.child.running.end_hooks import notice_agents
from coordq.work.worker.child.startup.agent_summary import task_queues
from coordq.work.worker.child.startup.catalog_publisher import AgentVersion, agent_versions
from coordq.work.worker.child.startup.declaration_checks import warn_of_ineffective_declarations
from coordq.work.worker.child.startup.loader import load
from coordq.work.worker.child.startup.name_conflicts import Manifest
from coordq.work.worker.child.startup.release_hash import hash_of_code
from coordq.work.worker.settings import WorkerSettings


class LoadedApplication:
    """The agents and their cached metadata.

    With `--preload`, the metadata is computed only once, before the children are forked.
    """

    def __init__(self, agents: list[Agent], settings: WorkerSettings) -> None:
        self.agents = agents
        self.release = settings.release or hash_of_code(agents)
        self.queues = served_queues(settings.queues, task_queues(agents))
        self.retry_rules = retry_rules(agents)
        self.notice_agents = notice_agents(agents)
        if self.notice_agents and END_NOTICE.QUEUE not in dict(self.queues):
            self.queues += ((END_NOTICE.QUEUE, None),)

    @cached_property
    def code_version(self) -> str:
        """A hash of the application's queues, tasks and argument schemas."""
        return code_version(self.agents, [name for name, _ in self.queues])

    @cached_property
    def catalog(self) -> list[AgentVersion]:
        """The task declarations that each agent publishes in the catalog."""
        return agent_versions(self.agents)

    @cached_property
    def manifest(self) -> Manifest:
        """The task and schedule names that no other application may use."""
        return Manifest.of(self.agents)

    @cached_property
    def declarations(self) -> list[ShardDeclaration]:
        """The declared options of each task, in the form that is stored on the shards."""
        return declarations_of(self.agents)

    def schedules(self) -> dict[str, str]:
        """Returns the schedules that the agents declare."""
        if not any(agent.schedules for agent in self.agents):
            return {}
        from coordq.work.schedules.declared import declared_schedules

        return declared_schedules(self.agents)

    def prepare(self) -> None:
        """Computes all cached values now.

        Raises InvalidInput (invalid-agent) for an unusable type hint.
        """
        for agent in (*self.agents, *self.notice_agents):
            for handler in handlers_and_listeners(agent):
                handler.prepare()
        _ = self.code_version, self.catalog, self.manifest, self.declarations


def load_agents(settings: WorkerSettings) -> list[Agent]:
    """Imports the application. Raises InvalidInput if this worker cannot run it."""
    if settings.reload:
        # Do not cache bytecode with `--reload`. Python detects changes by file size and
        # modification time in whole seconds, so it could run stale code after two quick saves.
        sys.dont_write_bytecode = True
    default_client.worker_options.update(
        url=settings.url, namespace=settings.namespace, consensus=settings.consensus
    )
    working_directory.at_import = str(Path.cwd())
    try:
        agents = load(settings.targets)
    # Check for gevent and eventlet even if the import failed. Their monkey patching often causes an
    # obscure import error, and this check gives a clearer one.
    finally:
        _reject_green_threads()
    default_client.export_worker_address()
    warn_of_ineffective_declarations(agents, concurrency=settings.concurrency)
    return agents


def _reject_green_threads() -> None:
    """Raises InvalidInput if gevent or eventlet has patched threading.

    A worker needs real threads, because its event loop would never switch to a greenlet.
    """
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    is_patched_by_gevent = gevent and gevent.is_module_patched("threading")
    is_patched_by_eventlet = eventlet and eventlet.is_monkey_patched("thread")
    if is_patched_by_gevent or is_patched_by_eventlet:
        call = "gevent's monkey.patch_all()" if is_patched_by_gevent else "eventlet.monkey_patch()"
        raise invalid_agent(
            f"The application calls {call} when it is imported, but a worker needs real threads. "
            "Move that call to a module that only your web server imports, such as wsgi.py. To run "
            "many tasks at once, raise --concurrency."
        )
