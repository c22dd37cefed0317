--[[
flows/lib/start_flow: starts a flow whose pages are complete.

Arguments and results are those of flows/start. on_start: nil, or called before the first task can
end.
]]
--- @include tasks/lib/finalize_task
--- @include lib/read_only
--- @include flows/lib/admit_flow
local function start_flow(on_start, flow, name, total, ttl_s, mailbox, about, force, needs)
  local key = KEYS[1] .. 'flow:' .. flow
  local state = redis.call('HGET', key, 'state')
  if not state or state == 'swept' then return 'missing' end
  if state ~= 'building' then return 'ok' end
  local refused = force == '' and read_only_error()
  if refused then return refused end
  if redis.call('LLEN', key .. ':ids') ~= tonumber(total) then return 'gap' end
  refused = admit_flow(needs)
  if refused then return refused end
  -- stylua: ignore
  redis.call(
    'HSET', key,
    'state', 'running',
    'started', now_text,
    'name', name,
    'ttl_s', ttl_s,
    'mailbox', mailbox,
    'about', about
  )
  redis.call('ZADD', KEYS[1] .. 'flows:open', now_text, flow)
  redis.call('ZREM', KEYS[1] .. 'flows:ended', flow)
  add_event(flow, 'flow-started', { version = 1, fence = '0', queue = '-', name = name }, total)
  if on_start then on_start() end
  get_flows().start(flow)
  flush_changes()
  reserve_room(flow, needs)
  return 'ok'
end
