--[[
engine/check_rights: returns the commands that the caller may not run on a key, without trying them.

KEYS[1]  root      prefix of every key of the shard
ARGV[1]  key       any key; it need not exist
ARGV[2...] commands  in lower case, such as hset or xgroup|create

Returns  {command, ...}  those that are denied. Empty before Redis 7, which cannot tell
]]
local key = ARG.key
local denied = {}
if not redis.acl_check_cmd then return denied end
for i = ARG_INDEX.commands, #ARGV do
  local command = string.match(ARGV[i], '^%l+')
  local subcommand = string.match(ARGV[i], '|(%l+)')
  local words = { command, subcommand or key, key, key, key, key, key } -- XREADGROUP needs seven
  for amount = #words, 1, -1 do
    -- an unknown command raises, and a server may also check the number of arguments
    local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(words, 1, amount))
    if is_known then
      if not is_allowed then denied[#denied + 1] = ARGV[i] end
      break
    end
  end
end
return denied
