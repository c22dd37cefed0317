--[[
agents/expire: marks agents as offline once their workers are gone.
Call it only on shard 0.

An agent's profile can name stand-ins, which are agents that replace it while it is offline. This
script also activates those stand-ins.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch
ARGV[2]  after_ms  how long an agent must be offline before its first online stand-in takes over
ARGV[3]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {offline}, {stand_ins}}: how many agents went offline, and how many got a stand-in
]]
--- @import now from lib/clock
--- @import last_gap_ms from lib/clock_gap
--- @import stale_epoch_error from lib/epoch
--- @import scan_members from lib/pages
--- @import spend_work, work_left from lib/work
--- @import has_external_heartbeat, is_alive, is_online, load_agent from agents/lib/agents
--- @import note_offline, remove_host, set_stand_in, stand_in_of from agents/lib/agents

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local went_offline, stand_ins_added = 0, 0

-- Returns whether Redis has just recovered from an outage, or its clock has just jumped. Live
-- workers and agents may then look dead until their next heartbeat.
local function may_come_back()
  local GRACE_MS = 10000
  return now - last_gap_ms() < GRACE_MS
end

-- Removes the agents of dead workers, starting at the lexicographic bound `from`. Returns the bound
-- at which to resume, or "" when finished.
local function check_workers(from)
  while work_left() > 0 do
    local pair =
      redis.call('ZRANGEBYLEX', KEYS[1] .. 'worker-agents', from, '+', 'LIMIT', '0', '1')[1]
    if not pair then return '' end
    local worker, name = string.match(pair, '^([^ ]*) ?(.*)$')
    local alive = is_alive(worker) or may_come_back()
    if not alive and remove_host(worker, name) then went_offline = went_offline + 1 end
    from = '(' .. (alive and worker .. '!' or pair)
    spend_work(2)
  end
  return from
end

local function check_external(name)
  if has_external_heartbeat(name) or may_come_back() then return end
  if redis.call('HDEL', KEYS[1] .. 'external-agents', name) == 0 then return end
  note_offline(name, 'its heartbeats stopped')
  went_offline = went_offline + 1
  spend_work(10)
end

local function named_stand_ins(name)
  local agent = load_agent(name)
  if not agent then return {} end
  spend_work(10 + #agent.profile / WORK.BYTES_PER_UNIT)
  for _, text in ipairs({ agent.override, agent.profile }) do
    if string.find(text, '"stand_ins"', 1, true) then
      local _, facts = pcall(cjson.decode, text)
      if type(facts) == 'table' and type(facts.stand_ins) == 'table' then return facts.stand_ins end
    end
  end
  return {}
end

local function check_offline(name)
  local since = redis.call('HGET', KEYS[1] .. 'offline-agents', name)
  if not since or now - (tonumber(since) or now) < tonumber(ARG.after_ms) or stand_in_of(name) then
    return
  end
  for _, by in ipairs(named_stand_ins(name)) do
    if type(by) == 'string' and is_online(by) and set_stand_in(name, by, 'policy') == 'ok' then
      stand_ins_added = stand_ins_added + 1
      return
    end
  end
end

local state = ARG.cursor ~= '' and cjson.decode(ARG.cursor)
  or { from = '-', external = {}, offline = {} }
if state.from ~= '' then state.from = check_workers(state.from) end
local stopped = state.from ~= ''
  or scan_members('HSCAN', KEYS[1] .. 'external-agents', state.external, check_external)
  or scan_members('HSCAN', KEYS[1] .. 'offline-agents', state.offline, check_offline)
return { stopped and cjson.encode(state) or '', { went_offline }, { stand_ins_added } }
