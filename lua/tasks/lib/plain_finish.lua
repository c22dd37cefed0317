--[[
tasks/lib/plain_finish: stores the results of plain tasks that have all succeeded in their first run.

This is the short path of tasks/finish, see "Plain tasks" in lua/README.md. It reads the outcomes from ARGV[7] on.
]]
--- @include tasks/lib/plain_claim
--- @include tasks/lib/ended
-- Returns the verdicts; or nil, and then nothing was changed. The caller writes counters and events.
local function finish_plain()
  local sub, prefix, members, ids, keys, seen = string.sub, KEYS[1] .. 't:', {}, {}, {}, {}
  for i = 1, (#ARGV - 6) / 4 do
    local member = ARGV[4 * i + 4]
    local id = sub(member, 1, 22)
    if ARGV[4 * i + 3] ~= 's' or #ARGV[4 * i + 6] > 2048 or ARGV[4 * i + 6] == '' or seen[id] then
      return nil
    end
    members[i], ids[i], keys[i], seen[id] = member, id, prefix .. id, true
  end
  if #ids == 0 then return {} end
  local leased, texts =
    redis.call('ZMSCORE', KEYS[1] .. 'lease', unpack(members)), redis.call('MGET', unpack(keys))
  local tasks, task = {}, nil -- most records go on like the one before them, from their fence to their arguments
  for i, member in ipairs(members) do
    local text, at = texts[i], #member - 19
    if not (leased[i] and text and sub(text, 1, 3) == 'r2 ') then return nil end
    if not task or sub(text, at, at + #task.head - 1) ~= task.head then
      local head, worker, mailbox, spec =
        string.match(text, '^( 1 0 %d+ ([^ \n]+) ([^ \n]+) %-\n([^\n]+)\n{)', at)
      local queue, name, options = read_plain_spec(spec or '')
      if not queue then return nil end
      local ttl_s = options ~= '' and string.match(options, ' t=([^ ]*)')
      if ttl_s and (#ttl_s > 10 or not string.find(ttl_s, '^%d+$')) then return nil end
      task = {
        head = head,
        queue = queue,
        name = name,
        mailbox = mailbox,
        version = '3',
        fence = '',
        amount = 0,
        messages = mailbox ~= '-' and {},
        ttl_ms = ttl_s and string.format('%d', 1000 * math.max(5, tonumber(ttl_s))) or '600000',
        new_head = ' 1 0 '
          .. now_text
          .. ' '
          .. worker
          .. ' '
          .. mailbox
          .. ' -\n'
          .. spec
          .. '\n{',
      }
    end
    tasks[i], task.amount = task, task.amount + 1
  end
  redis.call('ZREM', KEYS[1] .. 'lease', unpack(members)) -- first, as Redis allows it at maxmemory
  local verdicts = {}
  for i, member in ipairs(members) do
    task = tasks[i]
    task.fence = sub(member, 24)
    local text = 's3 '
      .. task.fence
      .. task.new_head
      .. sub(texts[i], #member - 19 + #task.head)
      .. '\n'
      .. ARGV[4 * i + 6]
    redis.call('SET', keys[i], text, 'PX', task.ttl_ms)
    if task.messages then task.messages[#task.messages + 1] = ids[i] .. '\n' .. text end
    add_event(ids[i], 'succeeded', task, '')
    if task ~= tasks[i + 1] then
      if task.messages then notify_mailboxes(task.mailbox, task.messages) end
      change_counter(task.queue, 'running', -task.amount)
      change_counter(task.queue, 'succeeded', task.amount)
    end
    verdicts[i] = 'ok'
  end
  write_ended_list(ids)
  return verdicts
end
