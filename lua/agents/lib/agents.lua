--[[
agents/lib/agents: reads and writes the registry of agents.
Its keys exist only on shard 0.

HASH agents holds a record for each known agent:

  <version> <revision> <created_ms> <changed_ms> <kind>
  <the agent's own profile: JSON>
  <an operator's override: JSON, takes precedence over the profile>

`version` starts at 1 and counts changes to the profile and override. `kind` is an AGENT_KIND.

The registry's revision increases whenever an agent changes, comes online or goes offline. It is
based on the time in microseconds, so it increases even if a failover lost the previous revision.
ZSET agents:moved scores each name, including deleted agents, by the revision of its last change.
This lets clients fetch only the changes since their last read.

ZSET agent-workers     "<agent> <worker>" for each worker that hosts an agent. A pair is ignored
                       once the worker's registration has expired, so a crash needs no write
ZSET worker-agents     the same pairs, reversed
HASH external-agents   agent that no worker hosts -> "<until_ms> <ttl_ms> <load>"
HASH offline-agents    agent -> the time at which it went offline
HASH stand-ins         replaced agent -> "<stand-in> <who> <since_ms>"

A stand-in is an agent that replaces an absent agent.

coordq/fleet/agents/calls.py parses agent records by position.
]]
--- @import now, now_us from lib/clock
--- @import add_leader_event from lib/leader_event
--- @import spend_work from lib/work

local AGENTS_MAX = 10000
local new_revision = nil

-- Advances the registry's revision number and returns it. The number advances only once per script
-- call, so all changes in one call share a revision.
local function next_revision()
  local key = KEYS[1] .. 'agents:revision'
  if not new_revision then
    local last = tonumber(string.sub(string.match(redis.call('GET', key) or '', '^%d*'), 1, 16))
      or 0
    new_revision = string.format('%.0f', math.max(last + 1, now_us))
    redis.call('SET', key, new_revision)
  end
  return new_revision
end

local function note_changed(name)
  local key = KEYS[1] .. 'agents:moved'
  redis.call('ZADD', key, next_revision(), name)
  -- Trim the oldest changes, so that the names of deleted agents do not pile up. A client that has
  -- missed a trimmed change loses nothing, because agents/get then sends it the whole registry.
  if redis.call('ZCARD', key) > AGENTS_MAX * 1.2 then
    redis.call('ZREMRANGEBYRANK', key, 0, AGENTS_MAX * 0.1)
  end
end

local function load_agent(name)
  local text = redis.call('HGET', KEYS[1] .. 'agents', name)
  if not text then return nil end
  local KINDS = AGENT_KIND.HOSTED .. AGENT_KIND.EXTERNAL
  local version, born, kind, profile, override =
    string.match(text, '^(%d+) %d+ (%d+) %d+ ([' .. KINDS .. '])\n([^\n]*)\n([^\n]*)$')
  if not version then return nil end
  return {
    version = tonumber(version),
    born = born,
    kind = kind,
    profile = profile,
    override = override,
  }
end

local function write_agent(name, agent)
  local at = string.format('%.0f', now)
  local head = agent.version .. ' ' .. next_revision() .. ' ' .. (agent.born or at) .. ' ' .. at
  local record = head .. ' ' .. agent.kind .. '\n' .. agent.profile .. '\n' .. agent.override
  redis.call('HSET', KEYS[1] .. 'agents', name, record)
  note_changed(name)
end

-- Returns the initial record for an unknown agent. The agent may already have an operator's
-- override: if Redis has lost the agent, supervisor/copy_overrides restores the override from the
-- consensus store.
local function new_agent(name)
  return { version = 0, override = redis.call('HGET', KEYS[1] .. 'agent-overrides', name) or '{}' }
end

-- Stores an agent's profile and its AGENT_KIND. `agent` is the existing record, or nil for a new
-- agent. Returns the updated record, and whether anything changed.
local function set_profile(name, agent, profile, kind, who)
  if agent and agent.profile == profile and agent.kind == kind then return agent, false end
  local is_known = agent ~= nil
  agent = agent or new_agent(name)
  agent.version = agent.version + 1
  agent.profile = profile
  agent.kind = kind
  write_agent(name, agent)
  if is_known then
    add_leader_event('0', 'agent-updated', name, 'version ' .. agent.version .. ', by ' .. who)
  end
  return agent, true
end

local function set_override(name, agent, override, who)
  agent.version = agent.version + 1
  agent.override = override
  write_agent(name, agent)
  add_leader_event('0', 'agent-updated', name, 'version ' .. agent.version .. ', by ' .. who)
end

-- Whether the registry has room for the agents in `names` that are not registered yet.
local function has_room_for(names)
  local new = 0
  for _, name in ipairs(names) do
    if redis.call('HEXISTS', KEYS[1] .. 'agents', name) == 0 then new = new + 1 end
  end
  return new == 0 or redis.call('HLEN', KEYS[1] .. 'agents') + new <= AGENTS_MAX
end

-- Looks up `first` in a sorted set of "<first> <second>" pairs, and returns the second parts. For
-- example, in ZSET worker-agents it returns the agents of a worker. `limit` optionally caps their
-- number.
local function paired_with(key, first, limit)
  -- This range covers all members that start with "<first> ", because '!' follows ' ' in ASCII.
  local from = '[' .. first .. ' '
  local to = '(' .. first .. '!'
  local seconds = {}
  for _, pair in ipairs(redis.call('ZRANGEBYLEX', key, from, to, 'LIMIT', 0, limit or -1)) do
    seconds[#seconds + 1] = string.sub(pair, #first + 2)
  end
  return seconds
end

local function remove_pair(worker, name)
  redis.call('ZREM', KEYS[1] .. 'worker-agents', worker .. ' ' .. name)
  return redis.call('ZREM', KEYS[1] .. 'agent-workers', name .. ' ' .. worker)
end

local function is_alive(worker)
  return redis.call('EXISTS', KEYS[1] .. 'worker:' .. worker) == 1
end

-- Returns how many live workers host an agent.
local function count_hosts(name)
  local alive = 0
  for _, worker in ipairs(paired_with(KEYS[1] .. 'agent-workers', name)) do
    alive = alive + (is_alive(worker) and 1 or 0)
    spend_work(1)
  end
  return alive
end

-- Returns whether an external agent (one that no worker hosts) has an unexpired heartbeat.
local function has_external_heartbeat(name)
  local text = redis.call('HGET', KEYS[1] .. 'external-agents', name)
  return text and tonumber(string.match(text, '^%d+') or 0) > now
end

local function is_online(name)
  -- Try one of the agent's workers before counting them all, because it is usually alive.
  local first = paired_with(KEYS[1] .. 'agent-workers', name, 1)[1]
  if not first then return has_external_heartbeat(name) end
  return is_alive(first) or has_external_heartbeat(name) or count_hosts(name) > 0
end

local function end_stand_in(name, why)
  local text = redis.call('HGET', KEYS[1] .. 'stand-ins', name)
  if not text then return end
  redis.call('HDEL', KEYS[1] .. 'stand-ins', name)
  note_changed(name)
  local stand_in = string.match(text, '^[^ ]*')
  add_leader_event('0', 'stand-in-ended', name, stand_in .. ' stood in for it; ' .. why)
end

local function note_online(name, how)
  redis.call('HDEL', KEYS[1] .. 'offline-agents', name)
  note_changed(name)
  add_leader_event('0', 'agent-registered', name, how)
  end_stand_in(name, 'it is back')
end

local function note_offline(name, how)
  redis.call('HSET', KEYS[1] .. 'offline-agents', name, string.format('%.0f', now))
  note_changed(name)
  add_leader_event('0', 'agent-left', name, how)
end

-- Records that a worker no longer hosts an agent. Returns true if the agent went offline as a
-- result.
local function remove_host(worker, name)
  spend_work(15)
  if remove_pair(worker, name) == 1 and not is_online(name) then
    note_offline(name, 'worker ' .. worker .. ' was its last host')
    return true
  end
  return false
end

-- Returns the name of the agent that replaces the absent agent `name`, or nil.
local function stand_in_of(name)
  return string.match(redis.call('HGET', KEYS[1] .. 'stand-ins', name) or '', '^[^ ]+')
end

-- Makes the agent `by` the stand-in for the agent `name`, and returns 'ok'. Returns 'circle' and
-- changes nothing if `name` already stands in for `by`, directly or through other agents.
local function set_stand_in(name, by, who)
  if stand_in_of(name) == by then return 'ok' end
  local other = by
  while other do
    if other == name then return 'circle' end
    other = stand_in_of(other)
  end
  redis.call('HSET', KEYS[1] .. 'stand-ins', name, string.format('%s %s %.0f', by, who, now))
  note_changed(name)
  add_leader_event('0', 'stand-in', name, by .. ' stands in for it, set by ' .. who)
  return 'ok'
end

return {
  note_changed = note_changed,
  load_agent = load_agent,
  set_profile = set_profile,
  set_override = set_override,
  has_room_for = has_room_for,
  paired_with = paired_with,
  remove_pair = remove_pair,
  is_alive = is_alive,
  count_hosts = count_hosts,
  has_external_heartbeat = has_external_heartbeat,
  is_online = is_online,
  end_stand_in = end_stand_in,
  note_online = note_online,
  note_offline = note_offline,
  remove_host = remove_host,
  stand_in_of = stand_in_of,
  set_stand_in = set_stand_in,
}
