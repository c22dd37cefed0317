--[[
bus/lib/select_groups: finds, in pages, the groups with the most urgent messages; the part of bus/ack_and_receive for a
consumer of many groups.

Its cursor is JSON: the next position, the positions of the groups that were found, by urgency, when the next message
of the other groups is due, and whether any were left out. Groups that read events, or do not exist, are always selected.
]]
local CRITICAL, DUE, NORMAL, LOW, ALWAYS = 1, 2, 3, 4, 5

-- Returns how urgent a group is, nil if it has nothing for this consumer, and when its next message is due.
local function urgency_of(group)
  local text = redis.call('HGET', KEYS[1] .. 'bus:groups', group.name) or ''
  if not string.find(text, '^%d+ %d+ %d %d %d+ 0') then return ALWAYS end
  if
    redis.call(
      'EXISTS',
      KEYS[1] .. 'bus:unread-index:' .. group.name,
      KEYS[1] .. 'bus:in-flight:' .. group.name
    ) == 0
  then
    return
  end
  refresh(group)
  spend_work(4)
  local lane = string.sub(group.head or '', 1, 1)
  if group.want == '0' then
    if group.head then add_markers(group.name, 1) end
  elseif lane == 'c' then
    return CRITICAL
  elseif group.due and (group.due <= now or routes_with_messages(group)) then
    return DUE
  elseif group.head then
    return lane == 'l' and LOW or NORMAL
  else
    return nil, group.due
  end
end

-- Returns the next cursor; or "" and the state, after it has reduced group_names and limits to the selected groups.
local function select_groups(from)
  local state, names, lines =
    from ~= '' and cjson.decode(from) or { at = 1, found = { {}, {}, {}, {}, {} } }, {}, {}
  for name in string.gmatch(group_names, '[^ ]+') do
    names[#names + 1] = name
  end
  for line in string.gmatch(limits, '\n[^\n]*') do
    lines[#lines + 1] = line
  end
  local function leave_out(at) -- for the next call, or for another consumer
    state.more = true
    add_markers(names[at], 1)
  end
  local is_new = joins or not redis.call('ZSCORE', KEYS[1] .. 'bus:consumer-heartbeats', consumer)
  while state.at <= #names and work_left > 0 do
    local name, want, route_limits =
      names[state.at], string.match(lines[state.at] or '', '(%d+)(.*)')
    if is_new and get_group_settings(name) then get_redelivery().release(name) end
    local urgency, due = urgency_of({ name = name, want = want, route_limits = route_limits or '' })
    local alike = state.found[urgency or 0]
    if alike and (urgency == ALWAYS or #alike < GROUPS_MAX) then
      alike[#alike + 1] = state.at
    elseif alike then
      leave_out(state.at)
    end
    if due then state.due = math.min(math.floor(due), state.due or math.huge) end
    state.at = state.at + 1
    spend_work(is_new and 7 or 2)
  end
  if state.at <= #names or work_left < 250 then return cjson.encode(state) end
  local selected, selected_lines = {}, {}
  for urgency, alike in ipairs(state.found) do
    for _, at in ipairs(alike) do
      if urgency < ALWAYS and #selected >= GROUPS_MAX then
        leave_out(at)
      else
        selected[#selected + 1], selected_lines[#selected + 1] = names[at], lines[at]
      end
    end
  end
  group_names, limits = table.concat(selected, ' '), table.concat(selected_lines)
  return '', state
end
