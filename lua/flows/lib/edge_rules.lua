--[[
flows/lib/edge_rules: decides what the end of a task means to a task that waits for it.

An edge is stored as the string <child id><on><policy>[<n>][!]:

  on      the parent outcome that the child waits for, an EDGE_ON
  policy  what happens to the child if the parent fails, an EDGE_POLICY
  n       omitted if this is the child's only edge. Otherwise, the number of the edge's condition in
          the HASH below, or 0 for an edge without a condition
  !       present if the child may start before all its parents have ended

When its parent ends (see ENDING), an edge has one of these effects:

  met      the edge counts towards starting the child
  neutral  the edge is for a different outcome, or its condition does not hold
  lost     the child must be cancelled
  skip     the child must be skipped
  ignored  the parent has failed, but other parents may be enough

HASH pending-parents:<child> has a counter for each effect except `met`. It also stores the edges'
conditions (see PENDING_FIELD), and these fields:

  of        how many edges lead to the child
  left      how many of these edges have had no effect yet
  want      how many edges must be met
  early     an EARLY_START; missing if the child waits for all its parents
  rivals    for CANCEL_REST, the concatenated IDs of the parents to cancel when the child starts
  called    how many of the rivals tasks/lib/promote has cancelled

coordq/work/flows/encoding.py builds edges in this format.
]]
--- @import has_flag from tasks/lib/record

-- Returns what a parent's outcome (`ended`) means for the child, as one of the effects that the
-- header lists. Any condition on the parent's result is checked separately.
local function effect_of(ended, on, policy)
  if on == EDGE_ON.ALWAYS then return 'met' end
  if ended == ENDING.SUCCEEDED then return on == EDGE_ON.SUCCESS and 'met' or 'neutral' end
  if ended == ENDING.SKIPPED then return 'neutral' end
  if on == EDGE_ON.FAILURE then return ended == ENDING.CANCELLED and 'neutral' or 'met' end
  if policy == EDGE_POLICY.SKIP then return 'skip' end
  if policy == EDGE_POLICY.CONTINUE then return 'met' end
  if policy == EDGE_POLICY.IGNORE then return 'ignored' end
  return 'lost'
end

-- Decides from its edge counters whether a child runs ('go'), is cancelled ('unmet') or is
-- 'skipped'. Returns nil if more parents must end first. The order in which parents end only
-- matters for a child that may start early.
local function decision_of(pending)
  local want = math.max(pending.want, 1)
  local met = pending.of
    - pending.left
    - pending.neutral
    - pending.lost
    - pending.skip
    - pending.ignored
  if pending.lost > 0 then return 'unmet' end
  if pending.early and met >= want then return 'go' end
  local too_few = met + math.max(pending.left, 0) < want
  if too_few and pending.ignored > 0 then return 'unmet' end
  if pending.left > 0 then return nil end
  if too_few or pending.skip > 0 then return 'skipped' end
  return 'go'
end

local function load_pending_parents(child)
  -- stylua: ignore
  local of, left, neutral, lost, skip, ignored, want, early = unpack(redis.call(
    'HMGET', KEYS[1] .. 'pending-parents:' .. child,
    'of', 'left', 'neutral', 'lost', 'skip', 'ignored', 'want', 'early'
  ))
  if not of then return nil end
  return {
    of = tonumber(of) or 0,
    left = tonumber(left) or 0,
    neutral = tonumber(neutral) or 0,
    lost = tonumber(lost) or 0,
    skip = tonumber(skip) or 0,
    ignored = tonumber(ignored) or 0,
    want = tonumber(want) or 0,
    early = early,
  }
end

-- Returns the ENDING of a task. For success and failure, that is the letter of its state.
local function ending_of(task)
  if task.state ~= STATE.CANCELLED then return task.state end
  if has_flag(task, FLAG.SKIPPED) then return ENDING.SKIPPED end
  return has_flag(task, FLAG.PARENT_FAILED) and ENDING.PARENT_FAILED or ENDING.CANCELLED
end

return {
  effect_of = effect_of,
  decision_of = decision_of,
  load_pending_parents = load_pending_parents,
  ending_of = ending_of,
}
