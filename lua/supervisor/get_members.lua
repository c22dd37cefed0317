--[[
supervisor/get_members: returns one page of information about the fleet's workers.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  cursor    "" for the first page, and then the cursor from the previous reply

Returns  {cursor, now_ms, heartbeats, infos, members, expect, writable, read_only}
         cursor      "" after the last page
         heartbeats  pairs of a worker's name and the time of its last heartbeat
         infos       pairs of a worker's name and the JSON that it sent with its heartbeat
         members     fields and values of HASH members, the leader's list of workers
         expect, writable  the settings from supervisor/set_fleet_policy, or 0 if unset
         read_only   who made the fleet read-only, when and why (see supervisor/set_read_only), or
                     nil if the fleet is writable
]]
--- @import now from lib/clock
--- @import scan_fleet from supervisor/lib/scan_fleet

local cursor, pages =
  scan_fleet(ARG.cursor ~= '' and cjson.decode(ARG.cursor) or { workers = '0', members = '0' })
local expect, writable = unpack(redis.call('HMGET', KEYS[1] .. 'policy', 'expect', 'writable'))
return {
  cursor,
  now,
  pages.workers or {},
  pages.infos or {},
  pages.members or {},
  tonumber(expect or '0') or 0,
  tonumber(writable or '0') or 0,
  redis.call('GET', KEYS[1] .. 'read-only'),
}
