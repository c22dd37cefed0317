--[[
limits/lib/woken_tasks: returns tasks to their ready lists after they have waited for a limit.

A task goes near the head of its list, behind older tasks only, so that waiting does not cost it its
place. There are three phases, so that each list is written once, and so that a script can claim the
tasks itself before it wakes other workers for them.
]]
--- @import spend_work from lib/work
--- @import apply_declaration, ready_list_of from tasks/lib/make_ready
--- @import add_entries from tasks/lib/push_ready
--- @import ready_ms_of, wake_workers from tasks/lib/ready_lists

local woken = {}
local added, added_by_key = {}, {} -- the lists with `entries` that are not yet written
local written = {} -- the lists for which no worker is woken yet

local function older(entry, other)
  -- An ID begins with its creation time.
  if #entry == LENGTH.ID and #other == LENGTH.ID then return entry < other end
  local moment = ready_ms_of(entry)
  local others = ready_ms_of(other)
  return moment < others or moment == others and entry < other
end

function woken.add(task, entry)
  apply_declaration(task, true)
  local name = ready_list_of(task)
  local key = KEYS[1] .. 'ready:' .. task.queue .. ':' .. name
  local list = added_by_key[key]
  if not list then
    list = { key = key, queue = task.queue, name = name, entries = {} }
    added_by_key[key] = list
    added[#added + 1] = list
  end
  list.entries[#list.entries + 1] = entry
end

-- Inserts entries, oldest first, among the first entries of a list that is not empty.
local function insert_by_age(key, entries)
  local AHEAD_MAX = '100'
  local ahead = redis.call('LRANGE', key, '0', AHEAD_MAX)
  spend_work(WORK.PER_TRANSITION * #ahead / 50)
  local at = 1
  local last = ahead[#ahead]
  for _, entry in ipairs(entries) do
    while ahead[at] and not older(entry, ahead[at]) do
      at = at + 1
    end
    if ahead[at] then
      redis.call('LINSERT', key, 'BEFORE', ahead[at], entry)
    else
      redis.call('LINSERT', key, 'AFTER', last, entry)
      last = entry
    end
  end
end

local function write_list(list)
  table.sort(list.entries, older)
  local head = redis.call('LINDEX', list.key, '0')
  local before_head, behind_head = {}, {}
  for _, entry in ipairs(list.entries) do
    if not head or older(entry, head) then
      table.insert(before_head, 1, entry) -- LPUSH reverses its arguments.
    else
      behind_head[#behind_head + 1] = entry
    end
  end
  if #behind_head > 0 then insert_by_age(list.key, behind_head) end
  if #before_head > 0 then add_entries(list.queue, list.name, before_head, true) end
end

-- Puts the added tasks into their ready lists.
function woken.write()
  for _, list in ipairs(added) do
    write_list(list)
    written[#written + 1] = list
  end
  added = {}
  added_by_key = {}
end

-- Wakes workers for the written tasks, unless their list has been emptied since.
function woken.announce()
  for _, list in ipairs(written) do
    local amount = math.min(#list.entries, redis.call('LLEN', list.key))
    if amount > 0 then wake_workers(list.queue, list.name, amount) end
  end
  written = {}
end

return woken
