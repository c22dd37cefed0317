--[[
tasks/lib/plain_enqueue: creates one task that is ready at once, in a queue without settings.

This is the short path of tasks/enqueue, see "Plain tasks" in lua/README.md. It returns from the script, or changes nothing.
]]
if
  ARGV[11] == '1'
  and not ARGV[14]
  and ARGV[5] == '0'
  and ARGV[6] == '0'
  and ARGV[7] == '0'
  and ARGV[8] == ''
then
  local call, try, root = redis.call, redis.pcall, KEYS[1]
  local spec, queue, list, mailbox, id, args =
    ARGV[2], ARGV[3], ARGV[4], ARGV[10], ARGV[12], ARGV[13]
  local name, counters = string.match(list, '^2([^@~]+)$'), root .. 'queue:' .. queue
  if
    name
    and #args <= 2048
    and not string.find(spec, ' I=', 1, true)
    and call('EXISTS', root .. 'read-only') == 0
    and not call('HGET', counters, 'settings')
    and call(
      'SET',
      root .. 't:' .. id,
      (mailbox == '' and 'q1\n' or 'q1 0 0 0 0 - ' .. mailbox .. ' -\n') .. spec .. '\n' .. args,
      'NX'
    )
  then
    local ready = root .. 'ready:' .. queue .. ':' .. list
    local length = try('RPUSH', ready, id)
    if
      type(length) == 'number'
      and (
        length > 1
        or type(
              try(
                'ZADD',
                root .. 'ready-index:' .. queue,
                string.format('%d', tonumber(string.sub(id, 1, 9), 32) or 0),
                list
              )
            )
            == 'number'
          and type(try('ZADD', root .. 'marker:' .. queue .. ':' .. name, '0', '1')) == 'number'
      )
    then
      try('HINCRBY', counters, 'ready', '1')
      try('HINCRBY', counters, 'bytes', string.format('%d', #spec + 1 + #args))
      if try('HINCRBY', counters, 'enqueued', '1') == 1 then
        try('SADD', root .. 'queues', queue)
      end
      try(
        'XADD',
        root .. 'events',
        'MAXLEN',
        '~',
        '8192',
        '*',
        'e',
        'ready ' .. queue .. ' ' .. name .. ' \n' .. id
      )
      return { 'ok', '+' }
    end
    -- somebody else's key is in the way: the general path meets it again, cleans up and reports it
    try('LREM', ready, -1, id)
    call('DEL', root .. 't:' .. id)
  end
end
