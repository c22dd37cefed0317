--[[
lib/pages: reads large keys over several calls, each as far as lib/work_budget allows.

A cursor is "" at the start and at the end. Use scan_each for one HASH or ZSET, scan_members for a SET or for nested keys,
scan_together to return several keys as they are, and read_entries for a STREAM.
]]
--- @include lib/work_budget
-- Calls visit(name, value) for the members of a HASH (HSCAN) or ZSET (ZSCAN), and returns the next cursor. A member
-- for which visit returns false is visited again. Redis returns a small key whole, so the cursor names a member.
-- A count above 1 is cheaper, but may miss members when others are deleted.
local function scan_each(command, key, cursor, visit, count)
  local at, from = string.match(cursor == '' and '0' or cursor, '^(%d+) ?(.*)$')
  repeat
    local page, names, values = redis.call(command, key, at, 'COUNT', count or '1'), {}, {}
    for i = 1, #page[2], 2 do names[#names + 1], values[page[2][i]] = page[2][i], page[2][i + 1] end
    table.sort(names)
    for _, name in ipairs(names) do
      if not values[from] or name >= from then
        if budget <= 0 or visit(name, values[name]) == false then return at .. ' ' .. name end
        budget = budget - 3
      end
    end
    at, from = page[1], ''
  until at == '0'
  return ''
end

-- Returns the state for scan_members. Its cursor is that state as JSON.
local function read_cursor(cursor)
  return cursor and cursor ~= '' and cjson.decode(cursor) or {}
end

-- Calls each(member, inner) for the members of a SET (SSCAN), HASH (HSCAN) or ZSET (ZSCAN). `inner` is the state for a
-- nested scan, such as that of the ready lists of a queue. Both functions return true if the call has to stop there.
-- The state keeps the members that were read but not visited yet, so the guarantees of SCAN hold.
local function scan_members(command, key, state, each)
  local STEP_COST, pending = 2.5, state.pending or {}
  state.pending = pending
  while #pending > 0 or state.cursor ~= '0' do
    if budget <= 0 then return true end
    if #pending > 0 then
      state.inner, budget = state.inner or {}, budget - STEP_COST
      if each(pending[#pending], state.inner) then return true end
      pending[#pending], state.inner = nil, nil
    else
      local page = redis.call(command, key, state.cursor or '0', 'COUNT', '50')
      for i = 1, #page[2], command == 'SSCAN' and 1 or 2 do pending[#pending + 1] = page[2][i] end
      state.cursor, budget = page[1], budget - STEP_COST * (1 + #pending / 8)
    end
  end
end

-- Reads the next page of several keys, each given as "<command> <name>". Their cursors are the words of one, "-" for a key
-- that is done. Returns the next cursor, and by name the flat page of each key that was not.
local function scan_together(cursor, scans)
  local next_at, cursors, pages = string.gmatch(cursor, '[^ ]+'), {}, {}
  for command, name in string.gmatch(scans, '(%u+) ([^ ]+)') do
    local at = next_at() or '0'
    local page = at ~= '-' and redis.call(command, KEYS[1] .. name, at, 'COUNT', '100') or { '0', false }
    cursors[#cursors + 1], pages[name] = page[1] == '0' and '-' or page[1], page[2]
  end
  return string.match(table.concat(cursors, ' '), '^.*%d.*$') or '', pages
end

-- Returns {worker, info, ...} for the workers at every second place of a list.
local function read_infos(workers)
  local infos = {}
  for i = 1, #workers, 2 do
    local info = redis.call('MGET', KEYS[1] .. 'worker:' .. workers[i])[1]
    if info then infos[#infos + 1], infos[#infos + 2] = workers[i], info end
  end
  return infos
end

-- Reads up to `limit` entries after an id (XRANGE) or before it (XREVRANGE). Returns the next cursor, and the entries.
local function read_entries(command, key, cursor, from, limit)
  local entries, to = {}, command == 'XRANGE' and '+' or '-'
  if cursor ~= '' then limit, from = string.match(cursor, '^(%d+) (.+)$') end
  for left = tonumber(limit), 1, -1 do
    if budget <= 0 then return left .. ' ' .. from, entries end
    local entry = redis.call(command, key, from, to, 'COUNT', '1')[1] -- singly, as their sizes are not known
    if not entry then break end
    for _, text in ipairs(entry[2]) do budget = budget - 0.3 - #text / COMMAND_BYTES end
    entries[#entries + 1], from = entry, '(' .. entry[1]
  end
  return '', entries
end
