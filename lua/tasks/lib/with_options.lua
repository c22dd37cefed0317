--[[
tasks/lib/with_options: changes several of a task's encoded options at once; see tasks/lib/record.
]]
--- @import with_option from tasks/lib/replace_spec

-- Applies each "<letter>=<value>" field in `changes` to `options`. An empty value removes the
-- option.
local function with_options(options, changes)
  for letter, value in string.gmatch(changes, '(%a)=(%S*)') do
    options = with_option(options, letter, value)
  end
  return options
end

return { with_options = with_options }
