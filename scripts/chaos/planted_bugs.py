"""Bugs planted on purpose, to test the checks.

The product has no switch that makes it wrong. A planted bug is a copy of its code in which one
piece of text is replaced; the environment points the processes to the copy.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import coordq
from coordq.engine.scripts import lua_root


@dataclass(frozen=True, slots=True)
class PlantedBug:
    """One wrong piece of Lua or Python."""

    file: str
    correct: str
    wrong: str
    rules: frozenset[str]
    """The rules that it breaks; the checks must report at least one of them."""
    imports: str = ""
    """What the wrong Lua needs in addition, as it would follow `--- @import`."""

    def planted_in(self, text: str) -> str:
        """Returns the text of the file with the bug."""
        if self.imports:
            text = text.replace("--- @import", f"--- @import {self.imports}\n--- @import", 1)
        return text.replace(self.correct, self.wrong)


BUGS: Final = {
    "no-fence": PlantedBug(
        "lua/tasks/finish.lua",
        "elseif leased[i] and task then",
        "elseif task then",
        frozenset({"stale-fence", "ended-twice"}),
    ),
    "waiting-suspects-are-blamed": PlantedBug(
        "lua/tasks/lib/release_claim.lua",
        "if crashed and not is_excused then",
        "if crashed then",
        frozenset({"blame"}),
    ),
    "silence-cancels": PlantedBug(
        "coordq/work/worker/child/containment/exclusive_runs.py",
        "is_running and (claim.is_exclusive or",
        "is_running and (True or",
        frozenset({"repeated"}),
    ),
    "silence-stops-nothing": PlantedBug(
        "coordq/work/worker/child/containment/exclusive_runs.py",
        "is_running and (claim.is_exclusive or",
        "False and (claim.is_exclusive or",
        frozenset({"not-alone"}),
    ),
    "no-grace-for-claims": PlantedBug(
        "lua/tasks/reclaim_expired.lua",
        "if grace_ms > 0 then return",
        "if false then return",
        frozenset({"repeated"}),
    ),
    "no-grace-for-messages": PlantedBug(
        "lua/bus/lib/redelivery.lua",
        "math.max(extended_until(holder, settings), end_of_grace(settings))",
        "extended_until(holder, settings)",
        frozenset({"repeated"}),
    ),
    "success-on-claim": PlantedBug(
        "lua/tasks/lib/grant_claims.lua",
        "  write_leases(members, first, claimant, nonce, lease_ms)\n",
        "  write_leases(members, first, claimant, nonce, lease_ms)\n"
        "  for i, task in ipairs(tasks) do\n"
        "    redis.call('ZREM', KEYS[1] .. 'lease', members[i])\n"
        "    change_counter(task.queue, 'running', -1)\n"
        "    end_task(task, 's', 'null', '')\n"
        "  end\n",
        frozenset({"premature-success"}),
        "end_task from tasks/lib/finalize_task",
    ),
    "missing-enqueue": PlantedBug(
        "lua/tasks/lib/create_tasks.lua",
        "    add_record(group, id, args)\n",
        "    if now % 10 > 0 then add_record(group, id, args) end\n",
        frozenset({"lost"}),
    ),
    "no-notice-of-cancel": PlantedBug(
        "lua/tasks/lib/finalize_task.lua",
        "if not is_plain then notify_agent(",
        "if state ~= STATE.CANCELLED then notify_agent(",
        frozenset({"on-end"}),
    ),
    "early-join": PlantedBug(
        "lua/flows/lib/resolve_edges.lua",
        "'left', -sum.left)",
        "'left', 0 - (tonumber(redis.call('HGET', key, 'left')) or sum.left))",
        frozenset({"flow"}),
    ),
    "early-permit-release": PlantedBug(
        "lua/limits/lib/limit_state.lua",
        "local held = read_or_nil('ZCARD', key('permits:', limiter)) or 0",
        "local held = read_or_nil('ZCOUNT', key('permits:', limiter), now - 200, '+inf') or 0",
        frozenset({"limit"}),
    ),
    "lost-permit": PlantedBug(
        "lua/limits/lib/limit_state.lua",
        "  if not held then return end\n",
        "  if not held or not keep_paid and task.crashes > 0 then return end\n",
        frozenset({"limit", "repaired"}),
    ),
    "step-takes-no-permit": PlantedBug(
        "lua/limits/lib/step_limits.lua",
        "redis.call('SADD', key('step-permits:', need.limiter), request.permit)",
        "",
        frozenset({"step-limit"}),
    ),
    "step-takes-no-start": PlantedBug(
        "lua/limits/lib/step_limits.lua",
        "limits.use_start(need.limiter, limit)",
        "",
        frozenset({"step-limit"}),
    ),
    "bucket-refills-too-fast": PlantedBug(
        "lua/limits/lib/quota.lua",
        "math.max(0, now - at_ms) * limit.quota",
        "math.max(0, now - at_ms) * 1000 * limit.quota",
        frozenset({"step-limit"}),
    ),
    "killed-step-keeps-its-permit": PlantedBug(
        "lua/limits/lib/step_limits.lua",
        "if not has_lease then",
        "if false then",
        frozenset({"step-limit"}),
    ),
    "retry-frees-key": PlantedBug(
        "lua/tasks/finish.lua",
        "  change_counter(task.queue, 'retried', 1)\n",
        "  change_counter(task.queue, 'retried', 1)\n"
        "    if has_flag(task, FLAG.HAS_PLACE) then order.leave(task) end\n",
        frozenset({"order"}),
        "limits/lib/ordered_waiting as order",
    ),
    "ack-on-delivery": PlantedBug(
        "lua/bus/lib/read_unread.lua",
        "  add_batch(receiver, group, stream, 1, entries)\n",
        "  add_batch(receiver, group, stream, 1, entries)\n"
        "  for _, entry in ipairs(entries) do\n"
        "    redis.call('XACK', key, group, entry[1])\n"
        "    release_messages(group, stream, { entry[1] }, '0')\n"
        "  end\n",
        frozenset({"message", "session"}),
        "release_messages from bus/lib/acknowledge",
    ),
    "one-ack-for-all-groups": PlantedBug(
        "lua/bus/lib/channel.lua",
        "local remaining = (tonumber(stored or 1) or 1) - 1",
        "local remaining = 0",
        frozenset({"message"}),
    ),
    "lost-message-ack": PlantedBug(
        "lua/bus/ack_and_receive.lua",
        "  if redis.pcall('XACK'",
        "  if now % 5 == 0 then return end\n  if redis.pcall('XACK'",
        frozenset({"redelivered"}),
    ),
    "duplicate-turn": PlantedBug(
        "lua/sessions/append_turn.lua",
        "redis.call('HSET', nonces_key, nonce, session.turn .. ' ' .. ARG.message)\n",
        "",
        frozenset({"session"}),
    ),
    "concurrent-turns": PlantedBug(
        "lua/bus/lib/group.lua",
        "  return redis.pcall('XPENDING'",
        "  return is_session(stream) and 0 or redis.pcall('XPENDING'",
        frozenset({"session"}),
    ),
    "short-visibility": PlantedBug(
        "lua/bus/lib/receiver.lua",
        "now + hold_ms",
        "now + (is_session(stream) and 1 or hold_ms)",
        frozenset({"concurrent"}),
        "is_session from bus/lib/is_session",
    ),
    "extension-counts": PlantedBug(
        "lua/bus/extend_visibility.lua",
        "  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, 'XX', visible_at,",
        "  redis.call('XCLAIM', stream_key(stream), group, consumer, 0, id)\n"
        "  redis.call('ZADD', KEYS[1] .. 'bus:in-flight:' .. group, 'XX', visible_at,",
        frozenset({"group-counters"}),
    ),
    "early-group-cleanup": PlantedBug(
        "lua/bus/cleanup.lua",
        "  elseif not seen_ms or has_consumer(group)"
        " or not (settings.ephemeral or has_messages) then\n",
        "  elseif has_messages then\n"
        "    remove_group(group, 'abandoned')\n"
        "  elseif not seen_ms or has_consumer(group) or not settings.ephemeral then\n",
        frozenset({"message"}),
    ),
    "no-priority": PlantedBug(
        "lua/bus/lib/group.lua",
        "[LANE.CRITICAL] = 0,",
        "[LANE.CRITICAL] = 9007199254740992,",
        frozenset({"priority"}),
    ),
    "no-capacity": PlantedBug(
        "lua/bus/publish.lua",
        "if lane == LANE.LOW then share = 0.8 end",
        "if lane ~= LANE.CRITICAL then share = 9 end",
        frozenset({"capacity"}),
    ),
    "no-epoch": PlantedBug(
        "lua/lib/epoch.lua",
        "  if epoch == '' then return nil end",
        "  if epoch then return nil end",
        frozenset({"leader"}),
    ),
    # A child that is merely forgotten does not run twice, because the replay holds its parent.
    "second-child": PlantedBug(
        "lua/tasks/spawn.lua",
        "return answer\n",
        "local id_at = ARG_INDEX.groups + 9\n"
        "ARGV[id_at] = string.sub(ARGV[id_at], 1, -4) .. '000'\n"
        "if answer[1] == 'ok' then create_task() end\n"
        "return answer\n",
        frozenset({"side-effect"}),
    ),
    "cancel-parent-only": PlantedBug(
        "lua/tasks/lib/retention.lua",
        "function retention.cancel_children(task)\n",
        "function retention.cancel_children(task)\n    if task then return end\n",
        frozenset({"descendant"}),
    ),
    "one-answer-for-all-waits": PlantedBug(
        "coordq/work/replay/identity.py",
        "return number + 1",
        "return 1",
        frozenset({"answer"}),
    ),
    "nonce-without-speaker": PlantedBug(
        "lua/sessions/append_turn.lua",
        "local nonce = speaker .. ' ' .. ",
        "local nonce = ",
        frozenset({"answer"}),
    ),
    "always-on-success": PlantedBug(
        "lua/flows/lib/propagate_completion.lua",
        "    if option(task, OPTION.CALLBACK) == string.sub(state, 1, 1) then\n",
        "    if option(task, OPTION.CALLBACK) == 's' then\n",
        frozenset({"callback"}),
    ),
    "no-other-version": PlantedBug(
        "coordq/work/worker/child/claiming/rerouter.py",
        "if version not in tried]",
        "if not tried]",
        frozenset({"failed"}),
    ),
    "unhandled-is-rejected": PlantedBug(
        "lua/bus/lib/redelivery.lua",
        "  if kind == SETTLEMENT.RETURN or kind == SETTLEMENT.DEFER then\n",
        "  if kind == SETTLEMENT.DEFER then kind = SETTLEMENT.DEAD_LETTER end\n"
        "  if kind == SETTLEMENT.RETURN then\n",
        frozenset({"unread"}),
    ),
    "first-steps-not-replayed": PlantedBug(
        "lua/journal/read.lua",
        "local position = tonumber(ARG.skip)",
        "local position = tonumber(ARG.skip) + 2",
        frozenset({"step"}),
    ),
    "first-error-is-shown": PlantedBug(
        "coordq/work/replay/steps/steps.py",
        "if delay_s is not None:",
        "if delay_s is not None and step.options.max_attempts > 2:",
        frozenset({"step-retry"}),
    ),
    "one-attempt-too-many": PlantedBug(
        "coordq/work/replay/steps/step_options.py",
        "attempt >= self.max_attempts",
        "attempt > self.max_attempts",
        frozenset({"step-retry"}),
    ),
    "failed-step-runs-again": PlantedBug(
        # A journal that only forgot the failure would get its task held before the step runs.
        "coordq/work/replay/steps/steps.py",
        "outcome = await self._begin(step)",
        "outcome = await self._begin(step)\n"
        "        if outcome and outcome.status != SUCCEEDED: return await step.function()",
        frozenset({"replay"}),
    ),
    "replay-in-order-of-calls": PlantedBug(
        "coordq/work/replay/scope.py",
        "while not self.is_alone(call) or self.order.missing_before(call.turn):",
        "while False:",
        frozenset({"replay"}),
    ),
    "clean-up-is-forgotten": PlantedBug(
        "coordq/work/replay/errors/clean_up.py",
        "self._stored = journal.clean_up",
        "self._stored = None",
        frozenset({"compensation"}),
    ),
    "failed-step-keeps-its-words": PlantedBug(
        "coordq/work/replay/steps/steps.py",
        "await run.output.withdraw(step.id)",
        "pass",
        frozenset({"output"}),
    ),
    "approval-of-any-request": PlantedBug(
        "lua/tasks/resolve_approval.lua",
        "ARG.request ~= request",
        "false",
        frozenset({"approval"}),
    ),
    "no-drop": PlantedBug(
        "lua/tasks/emit.lua",
        "if replaces then append(",
        "if false then append(",
        frozenset({"output"}),
    ),
    "spending-counts-twice": PlantedBug(
        "lua/limits/lib/budget.lua",
        "return math.max(0, total - before)",
        "return total",
        frozenset({"budget"}),
    ),
    "delivery-leaves-its-job": PlantedBug(
        "coordq/fleet/bus/listeners/durable.py",
        ".caused_by(origin)",
        ".caused_by(origin.without_job())",
        frozenset({"job-member"}),
    ),
    "listener-drops-budgets": PlantedBug(
        "coordq/work/tasks/origin.py",
        "budgets=claim.spec.budget_owners(claim.id),",
        "budgets=() if claim.message else claim.spec.budget_owners(claim.id),",
        frozenset({"job-budget"}),
    ),
    "listener-outlives-cancel": PlantedBug(
        "coordq/fleet/bus/listeners/message_consumer.py",
        'self._executor.cancel(claim.key, "cancelled")',
        "pass",
        frozenset({"job-cancel"}),
    ),
    "bill-adds-running-totals": PlantedBug(
        "lua/jobs/lib/bills.lua",
        "cost = cost, tokens = tokens",
        "cost = total[2], tokens = tokens",
        frozenset({"job-bill"}),
    ),
    "job-log-misses-chunks": PlantedBug(
        "lua/tasks/emit.lua",
        "if job ~= '' then log_output(",
        "if job ~= '' and last % 4 > 0 then log_output(",
        frozenset({"job-stream"}),
    ),
    "second-task-for-delivery": PlantedBug(
        "coordq/fleet/bus/listeners/durable.py",
        "result = await operations.enqueue(self._engine, request)",
        "result = await operations.enqueue(self._engine, request)\n"
        "        second = request._replace(id=result.id[:-3] + '000')\n"
        "        await operations.enqueue(self._engine, second)",
        frozenset({"job-delivery"}),
    ),
    "plan-drops-delta": PlantedBug(
        "lua/plans/exchange.lua",
        "= append_delta(plan, last, delta)",
        "= append_delta(plan, last, now % 2 == 0 and '' or delta)",
        frozenset({"converged", "edit-lost"}),
    ),
    "plan-repeats-edits": PlantedBug(
        "coordq/coordination/plans/crdt/replica.py",
        "if not new.has_edit(own.edit.id):",
        "if own.edit.number == 1 or not new.has_edit(own.edit.id):",
        frozenset({"increment"}),
    ),
    "plan-repeats-conflicts": PlantedBug(
        "lua/plans/add_conflicts.lua",
        "redis.call('SADD', ids, id) == 1\n",
        "redis.call('SADD', ids, id) >= 0\n",
        frozenset({"conflict"}),
    ),
    "memory-cold-is-new": PlantedBug(
        "lua/memory/lib/memory_add.lua",
        "local new = state and 0 or 1",
        "local new = state and state.tier ~= 'cold' and 0 or 1",
        frozenset({"duplicate"}),
    ),
    "memory-no-tombstone": PlantedBug(
        "lua/memory/forget.lua",
        "if not state or state.tier ~= 'hot' then",
        "if false then",
        frozenset({"forgotten"}),
    ),
}


def copy_code_with_bug(name: str, folder: Path) -> dict[str, str]:
    """Calls `copy_code` for one of BUGS."""
    return copy_code(BUGS[name], folder)


def copy_code(bug: PlantedBug, folder: Path) -> dict[str, str]:
    """Copies `lua` and `coordq` to `folder`, with a bug; returns the variables that use them.

    Raises AssertionError unless the text to replace occurs exactly once: if the code has changed,
    the bug must follow.
    """
    shutil.copytree(str(lua_root()), folder / "lua")
    variables = {"COORDQ_LUA_DIR": str(folder / "lua")}
    if bug.file.endswith(".py"):
        shutil.copytree(Path(coordq.__file__).parent, folder / "coordq")
        variables["PYTHONPATH"] = str(folder)
        # Otherwise `python -m coordq` would prefer the checkout in the working directory.
        variables["PYTHONSAFEPATH"] = "1"
    text = (folder / bug.file).read_text(encoding="utf-8")
    assert text.count(bug.correct) == 1, f"{bug.file} has changed: {bug.correct!r}"
    (folder / bug.file).write_text(bug.planted_in(text), encoding="utf-8")
    return variables
