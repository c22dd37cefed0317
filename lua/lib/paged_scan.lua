--[[
lib/paged_scan: walks sets that are nested, such as queues, their ready lists and their tenants, over several calls.

The state of a walk is a table, which is passed as JSON from one call to the next. For each level it has the cursor and
the members that were read but not visited yet. So the guarantees of SCAN hold: a member that is there all the time is
visited, rarely twice. A call does about 200 steps.
]]
local steps_left = 200

local function read_position(text)
  return text and text ~= '' and cjson.decode(text) or {}
end

-- command: SSCAN, HSCAN or ZSCAN. each(member, state) gets a state for a walk of its own. Like this function, it returns
-- true if the call has to stop there.
local function scan_members(command, key, state, each)
  local pending = state.pending or {}
  state.pending = pending
  while #pending > 0 or state.cursor ~= '0' do
    if steps_left <= 0 then return true end
    if #pending > 0 then
      state.inner, steps_left = state.inner or {}, steps_left - 1
      if each(pending[#pending], state.inner) then return true end
      pending[#pending], state.inner = nil, nil
    else
      local page = redis.call(command, key, state.cursor or '0', 'COUNT', '50')
      for i = 1, #page[2], command == 'SSCAN' and 1 or 2 do pending[#pending + 1] = page[2][i] end
      state.cursor, steps_left = page[1], steps_left - 1 - #pending / 8
    end
  end
end
