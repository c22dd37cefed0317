--[[
engine/check_snapshot_rights: says whether the caller may ask for snapshots, without trying it.

KEYS[1]  root      prefix of every key of the shard

Returns  {may_read, may_save, is_confined}
         may_read     1 if the server has CONFIG GET, and the user may run it
         may_save     1 if that is true of BGSAVE and CONFIG SET too
         is_confined  1 if the user may not read keys outside its namespace, as with `coordq acl`
]]
--- @import is_allowed from lib/optional_commands

local may_read = is_allowed('config', 'get', 'save')
local may_save = is_allowed('bgsave') and is_allowed('config', 'set', 'save', '')
local is_confined = not is_allowed('GET', 'another-key')
return { may_read and 1 or 0, may_save and 1 or 0, is_confined and 1 or 0 }
