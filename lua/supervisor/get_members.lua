--[[
supervisor/get_members: returns all that is known about the fleet's workers; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    see lib/pages

Returns  {cursor, now, {worker, heartbeat_ms, ...}, {worker, info, ...}, {field, value, ...}, expect, writable,
         read_only}
         info      JSON, as the worker sent it with its heartbeats
         field, value  all of HASH members
         expect, writable  set by an operator, see supervisor/set_fleet_policy; 0 for nothing
         read_only who made the fleet read-only, when and why, see supervisor/set_read_only; false when nobody did
]]
--- @include lib/clock
--- @include lib/pages
local cursor, pages = scan_together(ARGV[1], 'ZSCAN workers HSCAN members')
local policy = redis.call('HMGET', KEYS[1] .. 'policy', 'expect', 'writable')
return {
  cursor, now, pages.workers, read_infos(pages.workers or {}), pages.members, tonumber(policy[1] or '0') or 0,
  tonumber(policy[2] or '0') or 0, redis.call('GET', KEYS[1] .. 'read-only'),
}
