--[[
tasks/lib/without_traceback: takes the traceback out of a stored error.
]]
-- Returns the JSON of an error with null as its traceback, or nil if it has no traceback.
local function without_traceback(error_json)
  -- Find the traceback without parsing the JSON. The traceback ends where the "reason" field
  -- begins, because coordq/work/tasks/stored_error.py writes the fields in that order.
  local _, opening_quote = string.find(error_json, ',"traceback":"', 1, true)
  local closing_quote = opening_quote
    and string.find(error_json, '","reason":"', opening_quote + 1, true)
  if not closing_quote then return nil end
  return string.sub(error_json, 1, opening_quote - 1)
    .. 'null'
    .. string.sub(error_json, closing_quote + 1)
end

return { without_traceback = without_traceback }
