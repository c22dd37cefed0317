--[[
plans/exchange: appends a replica's delta, and returns a page of the deltas that it has not read.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan
ARGV[2]  id         its id; "" if the caller does not know it yet
ARGV[3]  base       the id of the snapshot that the caller has
ARGV[4]  after      the position up to which the caller has read
ARGV[5]  known      the last position of which the caller has heard
ARGV[6]  delta      "" to read only
ARGV[7]  edits      how many edits the delta has

Returns  {verdict, id, generation, snapshot, its bytes, sealed: 0 | 1, last position, position read, {delta, ...}}
         "stored": the delta is in the stream | "read": there was none, or the stream is sealed |
         "trimmed": the plan has another snapshot | "lost": Redis has lost the entry `known` |
         {"deleted"} | {"missing"}. After "trimmed" and "lost" the page is the first of the stream.

A repeat finds its delta in the page and stores nothing. Beyond the page it stores a copy, which replicas ignore.
]]
--- @include lib/layout
--- @include plans/lib/plan
--- @include lib/read_only
local PAGE_ENTRIES, PAGE_BYTES, STREAM_BYTES, TRIM_AFTER = 256, 262144, 2097152, 5000
if plan.id ~= ARG.id then
  if redis.call('EXISTS', KEYS[1] .. 'plan-deleted:' .. ARG.id) == 1 then return { 'deleted' } end
  if not plan.id then return { 'missing' } end
end
local verdict, position, known, delta, last =
  'read', ARG.after, ARG.known, ARG.delta, last_position()
if (plan.snapshot or '') ~= ARG.base then
  verdict, position, delta = 'trimmed', '0-0', ''
elseif
  known ~= last
  and known ~= '0-0'
  and #redis.call('XRANGE', deltas_key, known, known) == 0
then
  verdict, position, delta = 'lost', '0-0', ''
end

local page, entries, bytes = {}, 0, 0
while position ~= last and entries < PAGE_ENTRIES and bytes < PAGE_BYTES do
  for _, entry in ipairs(redis.call('XRANGE', deltas_key, '(' .. position, '+', 'COUNT', 4)) do
    local stored = entry[2][2]
    position, bytes = entry[1], bytes + #stored
    if stored ~= '' then
      if stored == delta then
        verdict = 'stored'
      else
        page[#page + 1] = stored
      end
    end
  end
  entries = entries + 4
end

if delta ~= '' and verdict == 'read' and not plan.sealed then
  local refused = read_only_error()
  if refused then return refused end
  local appended = append_delta(last, delta)
  if position == last then position = appended end
  verdict, last = 'stored', appended
  local edits, total = plan_number('edits') + tonumber(ARG.edits), plan_number('bytes') + #delta
  redis.call('HSET', plan_key, 'edits', whole(edits), 'bytes', whole(total), 'updated', whole(now))
  if
    edits >= plan_number('trim_after', TRIM_AFTER)
    or total >= math.max(STREAM_BYTES, plan_number('size'))
  then
    plan.sealed = '1'
    redis.call('HSET', plan_key, 'sealed', '1')
  end
end
return {
  verdict,
  plan.id,
  plan_number('generation'),
  plan.snapshot or '',
  plan_number('size'),
  plan.sealed and 1 or 0,
  last,
  position,
  page,
}
