--[[
flows/lib/edge_rules: decides what the end of a task means to a task that waits for it; flows/lib/propagate_completion acts on it.

An edge is <child id><on><policy>[<n>][!]
  on      the end of the parent after which it counts: s success, f failure, a always
  policy  of a success edge whose parent failed or was cancelled: f the child fails as well, s it is
          skipped, c it continues anyway, i the parent does not count. Of any other edge: i the child does not
          handle failures; w the child is suspended until then, see tasks/lib/suspend
  n       missing when the child has no other edge; else the edge is counted in pending-parents:<child>, and n is
          the number of its condition there, field c<n>, or 0 when it has none
  !       the child need not wait for all its edges

HASH pending-parents:<child>  of (all edges), left (not counted yet), neutral, lost, skip, ignored (how many of the
counted ones; the rest are met), want (how many must be met), early, c1, c2, ...; early is 2 when the parents that the
child does not wait for any more are cancelled, see tasks/lib/promote: rivals are their ids in a row, called how many of
them have been cancelled; v<n>:<parent id> is + or -, whether condition n holds for that parent's large result

A parent ends as s succeeded, f failed, u cancelled because a parent of its own failed, c cancelled, or o skipped.
]]
local BY_POLICY = { f = 'lost', s = 'skip', c = 'met', i = 'ignored' }

-- Returns met, neutral, lost, skip or ignored; a condition can still make a met one neutral.
local function effect_of(ended, on, policy)
  if on == 'a' then return 'met' end
  if ended == 's' then return on == 's' and 'met' or 'neutral' end
  if ended == 'o' then return 'neutral' end
  if on == 'f' then return ended == 'c' and 'neutral' or 'met' end
  return BY_POLICY[policy] or 'lost'
end

-- Returns go, unmet, skipped, or nil when that is not decided yet. pending: numbers. A decision before all edges
-- have been counted is the one that would be made then, in whatever order they are counted; except for `early`.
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
  local short = met + (pending.left > 0 and pending.left or 0) < want
  if short and pending.ignored > 0 then return 'unmet' end
  if pending.left > 0 then return nil end
  if short or pending.skip > 0 then return 'skipped' end
  return 'go'
end

local NUMBERS = { 'of', 'left', 'neutral', 'lost', 'skip', 'ignored', 'want' }

local function load_pending_parents(child)
  local values = redis.call(
    'HMGET',
    KEYS[1] .. 'pending-parents:' .. child,
    'of',
    'left',
    'neutral',
    'lost',
    'skip',
    'ignored',
    'want',
    'early'
  )
  if not values[1] then return nil end
  local pending = { early = values[8] }
  for i, name in ipairs(NUMBERS) do
    pending[name] = tonumber(values[i] or 0) or 0
  end
  return pending
end

-- Returns how the task of a record has ended, in the letters above.
local function ending_of(task)
  if task.state ~= STATE.CANCELLED then return task.state end
  if has_flag(task, FLAG.SKIPPED) then return 'o' end
  return has_flag(task, FLAG.PARENT_FAILED) and 'u' or 'c'
end
