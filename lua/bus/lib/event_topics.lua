--[[
bus/lib/event_topics: maps the shard's events to the topics that groups subscribe to.
]]
--- @import topic_matches from bus/lib/topic

local SUBJECTS = { flow = true, agent = true, bus = true, session = true, worker = true }

-- Returns the topic under which an encoded event (see lib/event) is delivered, such as
-- "task.succeeded", "flow.ended" or "fleet.leader-elected".
local function topic_of(text)
  local kind, queue = string.match(text, '^([^ ]+) ([^ ]*)')
  if not kind then return nil end
  local subject, rest = string.match(kind, '^(%l+)%-(.+)$')
  if subject and SUBJECTS[subject] then return subject .. '.' .. rest end
  return (queue == '-' and 'fleet.' or 'task.') .. kind
end

local function wants_topic(settings, topic)
  for pattern in string.gmatch(settings.patterns, '[^ ]+') do
    if topic_matches(pattern, topic) then return true end
  end
  return false
end

return { topic_of = topic_of, wants_topic = wants_topic }
