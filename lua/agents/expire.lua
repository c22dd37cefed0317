--[[
agents/expire: marks agents as offline whose workers are gone, and chooses stand-ins; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's
ARGV[2]  after_ms  an agent that names stand-ins and is offline for so long gets the first that is online

Returns  {offline, stand_ins}: how many agents went offline, and how many got a stand-in
]]
--- @include lib/clock
--- @include lib/epoch
--- @include lib/event
--- @include lib/leader_event
--- @include lib/agents
-- first, as Redis allows it at maxmemory: who is gone must be known when Redis is full
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARGV[1])
if refused then return refused end
local left, added = 0, 0

-- Returns the worker after this one, without looking at all its agents.
local function next_worker(after)
  local from = after and '(' .. after .. '!' or '-'
  local pair = redis.call('ZRANGEBYLEX', KEYS[1] .. 'worker-agents', from, '+', 'LIMIT', 0, 1)[1]
  return pair and string.match(pair, '^[^ ]+')
end

local worker = next_worker()
while worker do
  if not is_alive(worker) then
    for _, name in ipairs(paired_with(KEYS[1] .. 'worker-agents', worker)) do
      if remove_host(worker, name) then left = left + 1 end
    end
  end
  worker = next_worker(worker)
end

local external = redis.call('HGETALL', KEYS[1] .. 'external-agents')
for i = 1, #external, 2 do
  if not is_external(external[i]) then
    redis.call('HDEL', KEYS[1] .. 'external-agents', external[i])
    note_offline(external[i], 'its heartbeats stopped')
    left = left + 1
  end
end

local function named_stand_ins(name)
  local agent = load_agent(name)
  if not agent then return {} end
  for _, text in ipairs({ agent.override, agent.profile }) do
    if string.find(text, '"stand_ins"', 1, true) then
      local _, facts = pcall(cjson.decode, text)
      if type(facts) == 'table' and type(facts.stand_ins) == 'table' then return facts.stand_ins end
    end
  end
  return {}
end

local offline = redis.call('HGETALL', KEYS[1] .. 'offline-agents')
for i = 1, #offline, 2 do
  local name = offline[i]
  if now - (tonumber(offline[i + 1]) or now) >= tonumber(ARGV[2]) and not stand_in_of(name) then
    for _, by in ipairs(named_stand_ins(name)) do
      if type(by) == 'string' and is_online(by) and set_stand_in(name, by, 'policy') == 'ok' then
        added = added + 1
        break
      end
    end
  end
end
return { left, added }
