--[[
lib/receipt: runs a script once, and gives each repeat of the call the first reply.

A repeat can come many seconds after the first copy. By then a requeued task may have failed again,
or somebody may have resumed the queue that the call has paused, so the data cannot tell the two
copies apart.

A script asks for this with the line "--- @once", and the loader passes its body to run_once. The
caller adds a nonce after all other arguments, which is new for each call and for each page. STRING
receipt:<nonce> has the reply as JSON. An error is not stored, so its repeat runs again.
]]
-- cjson would round numbers to 14 digits.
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
  -- A full Redis refuses this only if the script has written nothing, and then no receipt is needed.
  redis.pcall('SET', key, encode_reply(reply), 'PX', REPEAT.WINDOW_MS)
  return reply
end
