"""Holds a worker's loaded agents and the metadata that is computed from their code."""

from __future__ import annotations

from functools import cached_property

from coordq.engine.codes import END_NOTICE
from coordq.work.handlers.agent import Agent, handlers_and_listeners
from coordq.work.tasks.catalog.late_declarations import ShardDeclaration
from coordq.work.worker.blocked_timeouts import retry_rules
from coordq.work.worker.child.claiming.claim_filter import served_queues
from coordq.work.worker.child.claiming.late_options import declarations_of
from coordq.work.worker.child.claiming.rerouter import code_version
from coordq.work.worker.child.running.end_hooks import notice_agents
from coordq.work.worker.child.startup.agent_summary import task_queues
from coordq.work.worker.child.startup.catalog_publisher import AgentVersion, agent_versions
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

    def prepare(self) -> None:
        """Computes all cached values now.

        Raises InvalidInput (invalid-agent) for an unusable type hint.
        """
        for agent in (*self.agents, *self.notice_agents):
            for handler in handlers_and_listeners(agent):
                handler.prepare()
        _ = self.code_version, self.catalog, self.manifest, self.declarations
