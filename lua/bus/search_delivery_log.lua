--[[
bus/search_delivery_log: returns a message's delivery history, from the log in bus/lib/delivery_log.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the message ID
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {line, ...}}
         cursor  the cursor for the next call, or "" once the search has reached the message's
                 publication or the oldest log line
         line    one event in the message's history, newest first. Its form is
                 "<entry ID> <what> <stream> <groups> <reason>", where <what> is published,
                 requeued, dead or dropped.
]]
-- For a batch of messages, the log stores the first 20 characters of their IDs (the stem) only
-- once. The last two characters of each ID follow.
local stem = string.sub(ARG.id, 1, 20)
local suffix = string.sub(ARG.id, 21)
local PAGES_MAX = 8
local key = KEYS[1] .. 'bus:delivery-log'
local wanted = '\t' .. stem
local lines = {}

-- Appends a log page's lines about the message to `lines`. Returns whether the page contains the
-- message's `published` line, at which the search ends.
local function search(page)
  local places = {}
  local at = string.find(page, wanted, 1, true)
  while at do
    places[#places + 1] = at + #wanted
    at = string.find(page, wanted, at + 1, true)
  end
  for i = #places, 1, -1 do
    local suffixes, ms, number, rest =
      string.match(page, '^(%w+)\t(%d+)%-(%d+)[^\r]*\r(%l+ %S+ %S* [^\n]*)', places[i])
    local nth = #(suffixes or '') / 2
    while nth > 0 and string.sub(suffixes, 2 * nth - 1, 2 * nth) ~= suffix do
      nth = nth - 1
    end
    if nth > 0 then
      lines[#lines + 1] = string.format('%s-%d %s', ms, number + nth - 1, rest)
      if string.match(rest, '^published ') then return true end
    end
  end
  return false
end

local cursor = ARG.cursor == '' and '+' or ARG.cursor
if cursor == '+' and search(redis.call('GET', key) or '') then return { '', lines } end
for _ = 1, PAGES_MAX do
  local page = redis.call('XREVRANGE', key .. ':older', cursor, '-', 'COUNT', 1)[1]
  if not page or search(page[2][2]) then return { '', lines } end
  cursor = '(' .. page[1]
end
return { cursor, lines }
