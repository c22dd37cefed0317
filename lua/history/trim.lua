--[[
history/trim: deletes up to 100 pages of the history that exceed its bounds, or that Redis needs.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] settings  new ones, if any: pairs of a name and a value, see history/lib/pages

Returns  how many pages it has deleted; more may be left unless that is 0

The engines call it when Redis has refused a script for lack of memory.
]]
--- @include history/lib/maintain
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
if #ARGV > 0 then redis.call('HSET', HISTORY_KEY .. ':settings', unpack(ARGV)) end
return maintain_history()
