--[[
plans/list: returns one page of the shard's plans, sorted by name.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  after      the last name on the previous page, or "" for the first page
ARGV[2]  limit      the page size, from 1 to 200

Returns  a list with one row for each plan:
         {name, deltas, {created, updated, generation, size, bytes, conflicts}}
         `deltas` is the length of the plan's stream of edits. plans/lib/plan explains the rest.
]]
local rows = {}
local from = ARG.after == '' and '-' or '(' .. ARG.after
local names = redis.call('ZRANGEBYLEX', KEYS[1] .. 'plans', from, '+', 'LIMIT', 0, ARG.limit)
for at, name in ipairs(names) do
  -- stylua: ignore
  local fields = redis.pcall(
    'HMGET', KEYS[1] .. 'plan:' .. name, 'created', 'updated', 'generation', 'size', 'bytes',
    'conflicts'
  )
  local deltas = redis.pcall('XLEN', KEYS[1] .. 'plan-deltas:' .. name)
  rows[at] = { name, type(deltas) == 'number' and deltas or 0, fields.err and {} or fields }
end
return rows
