--[[
tasks/lib/with_words: changes several options of a spec line at once.
]]
--- @include tasks/lib/replace_spec
-- Applies with_word for each word in `changes`, which may be "".
local function with_words(options, changes)
  for letter, value in string.gmatch(changes, '(%a)=(%S*)') do
    options = with_word(options, letter, value)
  end
  return options
end
