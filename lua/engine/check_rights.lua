--[[
engine/check_rights: returns the commands that the caller may not run on a key, without trying them.

KEYS[1]  root      prefix of every key of the shard
ARGV[1]  key       the key to check the permissions for, which need not exist
ARGV[2...] commands  the commands to check, in lower case, such as "hset" or "xgroup|create"

Returns  {command, ...}  the denied commands; empty if the server cannot check permissions

If the first command is "info", it is really tried. It is returned if it fails for a reason other
than the user's permissions, since the user may then be able to send it outside a script.
]]
local key = ARG.key
local denied = {}
local function is_info_hidden()
  local is_known, is_allowed = pcall(redis.acl_check_cmd, 'INFO')
  if is_known and not is_allowed then return false end
  return not pcall(redis.call, 'INFO', 'cluster') -- This section is the shortest.
end

local first = ARG_INDEX.commands
if ARGV[first] == 'info' then
  if is_info_hidden() then denied[1] = 'info' end
  first = first + 1
end
if not redis.acl_check_cmd then return denied end
for i = first, #ARGV do
  local command = string.match(ARGV[i], '^%l+')
  local subcommand = string.match(ARGV[i], '|(%l+)')
  -- Try the command with fewer and fewer dummy arguments, until the server accepts their number.
  -- Start with seven words, which XREADGROUP needs.
  local words = { command, subcommand or key, key, key, key, key, key }
  for amount = #words, 1, -1 do
    -- The check raises for an unknown command, and on some servers for a wrong argument count.
    local is_known, is_allowed = pcall(redis.acl_check_cmd, unpack(words, 1, amount))
    if is_known then
      if not is_allowed then denied[#denied + 1] = ARGV[i] end
      break
    end
  end
end
return denied
