--[[
bus/lib/topic: matches topics against patterns.

Topics consist of words separated by dots. `*` matches one word, and a final `**` matches zero or
more. For example, "orders.**" matches both "orders" and "orders.eu.paid".
coordq/work/handlers/topics.py does the same; the two are tested against each other.
]]
local function topic_matches(pattern, topic)
  local rest = topic
  for word, dot in string.gmatch(pattern, '([^.]+)(%.?)') do
    if word == '**' and dot == '' then return true end
    local first, more = string.match(rest, '^([^.]+)%.?(.*)$')
    if not first or (word ~= '*' and word ~= first) then return false end
    rest = more
  end
  return rest == ''
end

return { topic_matches = topic_matches }
