"""Prepares flow nodes for submission by applying the options that their tasks declare.

A flow is built without a client, so a node that refers to its task by name cannot look up the
task's options in the catalog. Such a node is marked as undeclared (`spec.given_options` is not
None) until the flow is submitted.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from coordq.base.json_fields import read_json
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import InvalidFlow
from coordq.work.flows import node_hooks
from coordq.work.flows.model import CompiledNode, inherit_on_full_force, inherit_tenant
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.catalog.declared_options import choose, routing_of, with_declared_options
from coordq.work.tasks.options.builtin_names import EXPAND, RESERVED
from coordq.work.tasks.options.key_templates import filled_limits
from coordq.work.tasks.options.model import TaskTemplate, warn_of_dropped_limits
from coordq.work.tasks.options.spec import read_spec
from coordq.work.tasks.options.values import to_seconds
from coordq.work.tasks.origin import NO_ORIGIN, Origin, current_tenant
from coordq.work.tasks.result_refs import split_inputs


async def prepare_nodes(
    engine: AsyncEngine, nodes: Sequence[CompiledNode], origin: Origin = NO_ORIGIN
) -> tuple[CompiledNode, ...]:
    """Applies the catalog's task options to nodes, and moves large arguments to the blob store.

    The nodes' `before_enqueue` hooks run first. Inside a handler, nodes without a tenant inherit
    the handler's tenant.

    Args:
        origin: What the nodes inherit from the handler that adds them. Not needed if they become
            that handler's children.

    Raises:
        InvalidFlow: A task declares a unique key.
        InvalidArguments: The key of a limit cannot be filled from a node's arguments.
        CoordqError: Any error of `blobs.store_flow_args`.
    """
    catalog = AsyncCatalogCache(engine)
    for name in {node.template.spec.name for node in nodes}:
        await catalog.check_default_url(name)
    tenant = "" if all(node.template.spec.tenant for node in nodes) else current_tenant()
    prepared = []
    by_spec_line: dict[str, tuple[TaskTemplate, int]] = {}  # A cache: many nodes have one spec.
    for node in map(node_hooks.before_enqueue, nodes):
        template, delay_ms = node.template, 0
        if template.spec.name == EXPAND:
            template = await _follow_mapped_task(catalog, node)
        elif template.spec.given_options is not None:
            line = template.spec_line
            if line not in by_spec_line:
                by_spec_line[line] = await _declared(catalog, node.key, template)
            template, delay_ms = by_spec_line[line]
        template = inherit_tenant(template, tenant).caused_by(origin)
        if template.spec.limit_templates:
            template = _with_filled_limits(template, node.args)
        if template is node.template:
            prepared.append(node)
        else:
            prepared.append(replace(node, template=template, delay_ms=delay_ms or node.delay_ms))
    return await blobs.store_flow_args(engine, _with_one_tenant_per_job(prepared))


def _with_one_tenant_per_job(nodes: list[CompiledNode]) -> list[CompiledNode]:
    """In a flow that tenants share, lets each node of a tenant start a job of its own."""
    specs = (node.template.spec for node in nodes)
    if len({spec.tenant for spec in specs if not spec.name.startswith(RESERVED)}) <= 1:
        return nodes
    return [_as_own_job(node) if node.template.spec.tenant else node for node in nodes]


def _as_own_job(node: CompiledNode) -> CompiledNode:
    origin = Origin(node.template.spec.tenant, job=node.id)
    return replace(node, template=node.template.caused_by(origin))


async def _follow_mapped_task(catalog: AsyncCatalogCache, node: CompiledNode) -> TaskTemplate:
    """Returns the options of the node that creates a map's tasks at run time.

    The node gets the queue, priority and tenant of those tasks, as declared in the catalog.
    """
    mapped = read_spec(read_json(node.args)["spec"].encode())
    if mapped.given_options is None:
        return node.template
    template, _ = await _declared(catalog, node.key, node.template.with_spec(mapped))
    mapped = template.spec
    tenant = mapped.tenant or node.template.spec.tenant
    spec = replace(node.template.spec, queue=mapped.queue, priority=mapped.priority, tenant=tenant)
    # The task that this map runs is not in the catalog yet, so its queue is unknown. Record the
    # task's route, so that the Lua scripts can move this node to the right queue once a worker
    # declares the task.
    if mapped.given_options is not None:
        spec = replace(spec, given_options=mapped.given_options, mapped_route=mapped.route)
    return template.with_spec(spec)


async def _declared(
    catalog: AsyncCatalogCache, key: str, template: TaskTemplate
) -> tuple[TaskTemplate, int]:
    """Adds the catalog's options to a task's options. Also returns the declared delay in ms."""
    spec = template.spec
    declarations = await catalog.declarations(spec.name)
    if not declarations:
        return template, 0
    declared = choose(declarations, routing_of(spec)).options
    if declared.get("unique") is not None and "unique" not in (spec.given_options or ()):
        raise InvalidFlow(
            f"node {key!r}: task {spec.name!r} declares unique=, which cannot be used in a flow. "
            "Enqueue it from a task of the flow instead, or pass unique=None.",
            node=key,
            option="unique",
        )
    if "limits" in (spec.given_options or ()):
        warn_of_dropped_limits(spec.name, declared, {"limits": spec.limits})
    delay = 0 if "delay" in (spec.given_options or ()) else declared.get("delay", 0)
    template = template.with_spec(with_declared_options(spec, declared))
    template = inherit_on_full_force(template, declared.get("on_full"))
    return template, math.ceil(to_seconds("delay", delay) * 1000)


def _with_filled_limits(template: TaskTemplate, stored_args: bytes) -> TaskTemplate:
    """Fills in a node's limit keys from its arguments, unless they need a parent's result."""
    args, inputs = split_inputs(stored_args)
    limits = filled_limits(template.spec, args, deferred=inputs)
    if limits is None:
        return template
    return template.with_spec(replace(template.spec, limits=limits, limit_templates=""))
