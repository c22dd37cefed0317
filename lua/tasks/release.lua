--[[
tasks/release: releases claims at once, because their holder is shutting down or has crashed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  reason    "shutdown"; "crash", which counts as a crash for each task; or "lone-crash",
                   which also says that nothing else ran in the process
ARGV[2]  claimants space-separated names, as passed to tasks/claim. The last batch claimed under
                   each name is released too, in case its reply never arrived
ARGV[3...] claims  the claims to release, each as "<task ID>|<fencing token>"
last     cursor    "" to begin, then the cursor from the previous reply, which is "" when done

Returns  {cursor, claims}, where `claims` lists the claims that this call has released

A claim is released only if it is still in ZSET lease. release_claim
(tasks/lib/release_claim) then puts the task back at the head of its ready list, or ends it if it
was cancelled or has crashed too often. flush_changes (tasks/lib/finalize_task) must come last,
because it writes the buffered counters and events.

STRING claimant:<name> is "<nonce> <claim> <claim> ..."; see tasks/lib/lease. The key is deleted
only after the last page. A page ends when release_claim has used up the work budget (lib/work).
]]
--- @once
--- @import work_left from lib/work
--- @import add_unreadable_dead_letter, flush_changes from tasks/lib/finalize_task
--- @import load_record from tasks/lib/record
--- @import release_claim from tasks/lib/release_claim

-- The cursor's value is ignored. Every call starts from the first claim, and skips the claims that
-- were already released.
local was_only_task = ARG.reason == 'lone-crash'
local crash = ARG.reason ~= 'shutdown'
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
  if work_left() <= 0 then cursor = 'more' end
  if cursor == '' and redis.call('ZREM', KEYS[1] .. 'lease', member) == 1 then
    local id = string.sub(member, 1, LENGTH.ID)
    local task = load_record(id)
    if task and task.state == STATE.RUNNING then
      release_claim(task, crash and 'crashed' or 'released', crash, was_only_task)
      released[#released + 1] = member
    elseif not task then
      add_unreadable_dead_letter(id)
    end
  end
end
if cursor == '' and grant_keys[1] then redis.call('DEL', unpack(grant_keys)) end
flush_changes()
return { cursor, released }
