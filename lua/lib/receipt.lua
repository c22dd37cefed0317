--[[
lib/receipt: makes a script idempotent, by storing its reply and returning that reply to retries.

A retry can arrive many seconds after the original call. Suppose that the call paused a queue, and
an operator has since resumed it. The retry must not pause the queue again, but the data alone
cannot distinguish a retry from a new call.

A script opts in with the line "--- @once", and the loader passes its body to run_once. The caller
appends a nonce to the arguments, using a new nonce for each call and each page. STRING
receipt:<nonce> holds the reply as JSON. Errors are not stored, so a failed call runs again.
]]
--- @import count_change from lib/count_change

-- Encodes a reply as JSON. cjson alone would round numbers to 14 digits.
local function encode_reply(value)
  if type(value) == 'number' then return string.format('%d', value) end
  if type(value) ~= 'table' then return cjson.encode(value or false) end
  local items = {}
  for i, item in ipairs(value) do
    items[i] = encode_reply(item)
  end
  return '[' .. table.concat(items, ',') .. ']'
end

local function run_once(arguments, run)
  local key = KEYS[1] .. 'receipt:' .. table.remove(arguments)
  local receipt = redis.call('GET', key)
  if receipt then return cjson.decode(receipt) end
  local reply = run()
  if type(reply) == 'table' and reply.err then return reply end
  -- Ignore an OOM error. It can occur only if the script has written nothing, and then a retry may
  -- safely run again.
  redis.pcall('SET', key, encode_reply(reply), 'PX', REPEAT.WINDOW_MS)
  count_change()
  return reply
end

return { run_once = run_once }
