--[[
tasks/release: releases claims at once, because their holder stops or has crashed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  reason    shutdown | crash (counts as a crash of each task)
ARGV[2]  claimants "name name ...": what they were granted last is released too, received or not
ARGV[3...] claims  "id|fence"
last     cursor    "" to begin, then what the last call returned; "" again at the end

Returns  {cursor, {claim, ...}}  those that were released; the others were no longer held
]]
--- @once
--- @include tasks/lib/finalize_task
--- @include tasks/lib/release_claim
-- The cursor is not read: every page begins with the first claim, and skips those that are no
-- longer held
local crash = ARG.reason == 'crash'
local members = { unpack(ARGV, ARG_INDEX.claims, #ARGV - 1) }
local grant_keys = {}
for claimant in string.gmatch(ARG.claimants, '[^ ]+') do
  local last = redis.call('GET', KEYS[1] .. 'claimant:' .. claimant)
  if last then
    for member in string.gmatch(string.match(last, '^[^ ]*(.*)$'), '[^ ]+') do
      members[#members + 1] = member
    end
    grant_keys[#grant_keys + 1] = KEYS[1] .. 'claimant:' .. claimant
  end
end
local released = {}
local cursor = ''
for _, member in ipairs(members) do
  if work_left <= 0 then cursor = 'more' end
  if cursor == '' and redis.call('ZREM', KEYS[1] .. 'lease', member) == 1 then
    local id = string.sub(member, 1, LENGTH.ID)
    local task = load_record(id)
    if task and task.state == STATE.RUNNING then
      release_claim(task, crash and 'crashed' or 'released', crash)
      released[#released + 1] = member
    elseif not task then
      add_unreadable_dead_letter(id)
    end
  end
end
if cursor == '' and grant_keys[1] then redis.call('DEL', unpack(grant_keys)) end
flush_changes()
return { cursor, released }
