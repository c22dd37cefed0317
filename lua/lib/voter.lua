--[[
lib/voter: the identity of a voter, and its record of a register.

<root>identity        HASH  id; once it is in a group: group, generation, configuration (JSON)
<root>registers       ZSET  the names of all registers that have a state, each with score 0
<root>register:<name> HASH  promised, accepted  ballots: 46 digits, compared as text
                            state               what was accepted
                            version             of the newest state that is known to be committed
                            committed           that state; absent while it equals `state`
                            contended           how many more writers are asked to pause

A refusal is {'wrong-identity'}: this is another server, or it has lost its data; or it is
{'outdated', configuration}: the caller must go on with that newer one.
]]
local identity_key = KEYS[1] .. 'identity'
local registers_key = KEYS[1] .. 'registers'

local function register_key(name)
  return KEYS[1] .. 'register:' .. name
end

-- Returns a refusal, or nil. A newer configuration is stored, which fences all older ones.
local function check_identity()
  local id, group, generation = ARGV[1], ARGV[2], tonumber(ARGV[3])
  local own = redis.call('HMGET', identity_key, 'id', 'group', 'generation')
  if own[1] ~= id or (own[2] and own[2] ~= group) then
    return {'wrong-identity'}
  end
  local own_generation = tonumber(own[3] or 0)
  if generation < own_generation then
    return {'outdated', redis.call('HGET', identity_key, 'configuration')}
  end
  if generation > own_generation then
    redis.call('HSET', identity_key, 'group', group, 'generation', ARGV[3],
      'configuration', ARGV[4])
  end
end

-- Returns {'ok', promised, accepted, state, committed}: '' for none, 1 for "the same as state".
local function describe_register(key)
  local own = redis.call('HMGET', key, 'promised', 'accepted', 'state', 'committed', 'version')
  return {'ok', own[1] or '', own[2] or '', own[3] or '', own[4] or (own[5] and 1) or ''}
end
