--[[
bus/lib/select_groups: finds the groups with the most urgent messages, in pages.

bus/ack_and_receive uses this module for a consumer with more groups than one call can serve.
Groups that read events, or do not exist, are always selected. The cursor is the state of the
search, as JSON:

  at     the index of the next group to check, in the consumer's list of groups
  found  one list of group indexes for each level of urgency
  due    the earliest redelivery time among the groups that have nothing to deliver now
  more   whether a group with messages was left out
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import add_markers, get_group_settings from bus/lib/group
--- @import find_idle_groups from bus/lib/idle_groups
--- @import line_reader, refresh, routes_with_messages from bus/lib/receiver

local CRITICAL = 1
local OVERDUE = 2
local NORMAL = 3
local LOW = 4
local ALWAYS = 5

-- Returns a group's urgency, as one of the constants above. If the group has nothing for this
-- consumer now, returns nil and the time of its next redelivery, if any. `line` says how many of
-- the group's messages a worker accepts (see `limits` in bus/lib/receiver), or is "".
local function urgency_of(group, line)
  local settings = get_group_settings(group)
  if not settings or settings.wants_events then return ALWAYS end
  local unread_key = KEYS[1] .. 'bus:unread-index:' .. group
  local held_key = KEYS[1] .. 'bus:in-flight:' .. group
  if redis.call('EXISTS', unread_key, held_key) == 0 then return nil end
  local want, route_limits = string.match(line, '(%d+)(.*)')
  local inbox = { name = group, route_limits = route_limits or '' }
  refresh(inbox)
  spend_work(4)
  if want == '0' then
    -- This consumer has no capacity for the group's messages, so wake another consumer.
    if inbox.head then add_markers(group, 1) end
    return nil
  end
  local lane = inbox.head and string.sub(inbox.head, 1, 1)
  if lane == LANE.CRITICAL then return CRITICAL end
  if inbox.due and (inbox.due <= now or routes_with_messages(inbox)) then return OVERDUE end
  if lane == LANE.LOW then return LOW end
  if lane then return NORMAL end
  return nil, inbox.due
end

-- Skips a group although it has messages. Tells the caller to fetch again, and wakes another
-- consumer of the group.
local function leave_out(state, group)
  state.more = true
  add_markers(group, 1)
end

-- Adds the group at state.at to state.found, if it has messages for this consumer.
local function rank_group(state, group, line, groups_max)
  local urgency, due = urgency_of(group, line)
  if urgency == ALWAYS or (urgency and #state.found[urgency] < groups_max) then
    table.insert(state.found[urgency], state.at)
  elseif urgency then
    leave_out(state, group)
  end
  if due then state.due = math.min(math.floor(due), state.due or math.huge) end
  spend_work(2)
end

-- Sorts groups into state.found by urgency, until the work budget runs out.
local function rank_groups(state, names, line_of, groups_max, on_join, likely_group)
  local GROUPS_PER_SEARCH = 64
  local idle
  local searched_until = 0
  while state.at <= #names and work_left() > 0 do
    local group = names[state.at]
    if state.at > searched_until then
      searched_until = math.min(state.at + GROUPS_PER_SEARCH - 1, #names)
      idle = find_idle_groups({ unpack(names, state.at, searched_until) }, likely_group)
    end
    if on_join then
      if get_group_settings(group) then on_join(group) end
      spend_work(5)
    end
    if not idle[group] then rank_group(state, group, line_of(state.at), groups_max) end
    state.at = state.at + 1
  end
end

-- Selects the consumer groups with the most urgent messages. If the work budget runs out, returns
-- only the cursor for the next call. Otherwise returns "" and a table:
--   names, limits  `names` and the receiver's `limits`, reduced to the selected groups
--   due, more      see the header
-- on_join(group), if given, is called for each existing group.
local function select_groups(receiver, names, cursor, groups_max, on_join)
  local WORK_TO_RECEIVE = 250
  local state = { at = 1, found = { {}, {}, {}, {}, {} } }
  if cursor ~= '' then state = cjson.decode(cursor) end
  local line_of = line_reader(receiver.limits)
  rank_groups(state, names, line_of, groups_max, on_join, receiver.likely_group)
  if state.at <= #names or work_left() < WORK_TO_RECEIVE then return cjson.encode(state) end
  local selected, selected_lines = {}, {}
  for urgency, positions in ipairs(state.found) do
    for _, at in ipairs(positions) do
      if urgency ~= ALWAYS and #selected >= groups_max then
        leave_out(state, names[at])
      else
        selected[#selected + 1] = names[at]
        selected_lines[#selected] = line_of(at)
      end
    end
  end
  local selection = {
    names = selected,
    limits = table.concat(selected_lines),
    due = state.due,
    more = state.more,
  }
  return '', selection
end

return { select_groups = select_groups }
