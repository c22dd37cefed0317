--[[
lib/pages: reads large keys over several calls, each limited by the work budget of lib/work.

A client passes the cursor "" in its first call, and then each returned cursor, until the script
returns "" again. Use scan_members for a SET, HASH or ZSET, and read_entries for a STREAM.
]]
--- @import spend_work, work_left from lib/work

-- Decodes a cursor, which is JSON, into the state table for scan_members.
local function read_cursor(cursor)
  return cursor and cursor ~= '' and cjson.decode(cursor) or {}
end

-- Calls each(member, inner) for the members of a SET (SSCAN), HASH (HSCAN) or ZSET (ZSCAN). Returns
-- true if the work budget ran out. A later call can then resume with the same `state`.
--
-- `each` may run a nested scan, using `inner` as that scan's state. It returns true if it ran out
-- of budget, and is then called again for the same member.
--
-- `state` keeps the members that were fetched but not yet visited, so none is skipped. Such a
-- member may have been removed by the time it is visited.
local function scan_members(command, key, state, each)
  local STEP_COST = 2.5
  local pending = state.pending or {}
  state.pending = pending
  while #pending > 0 or state.cursor ~= '0' do
    if work_left() <= 0 then return true end
    if #pending > 0 then
      state.inner = state.inner or {}
      spend_work(STEP_COST)
      if each(pending[#pending], state.inner) then return true end
      pending[#pending] = nil
      state.inner = nil
    else
      local page = redis.call(command, key, state.cursor or '0', 'COUNT', '50')
      for i = 1, #page[2], command == 'SSCAN' and 1 or 2 do
        pending[#pending + 1] = page[2][i]
      end
      state.cursor = page[1]
      spend_work(STEP_COST * (1 + #pending / 8))
    end
  end
end

-- Reads up to `limit` stream entries, starting at `from`. `command` is XRANGE or XREVRANGE. Returns
-- the next cursor and the entries. A non-empty `cursor` overrides `from` and `limit`.
local function read_entries(command, key, cursor, from, limit)
  local entries = {}
  local to = command == 'XRANGE' and '+' or '-'
  if cursor ~= '' then
    limit, from = string.match(cursor, '^(%d+) (.+)$')
  end
  for left = tonumber(limit), 1, -1 do
    if work_left() <= 0 then return left .. ' ' .. from, entries end
    -- Read one entry at a time, since entries can be large.
    local entry = redis.call(command, key, from, to, 'COUNT', '1')[1]
    if not entry then break end
    for _, text in ipairs(entry[2]) do
      spend_work(0.3 + #text / WORK.BYTES_PER_UNIT)
    end
    entries[#entries + 1] = entry
    from = '(' .. entry[1]
  end
  return '', entries
end

return { read_cursor = read_cursor, scan_members = scan_members, read_entries = read_entries }
