--[[
supervisor/lib/scan_fleet: reads ZSET workers and the hashes about the fleet, a page of each in a call.

A cursor is "" at the start and at the end.
]]
-- cursors: name of a key -> its cursor, "0" to begin. Returns those of the unfinished keys as JSON, or ""; and by name the
-- page of each key. With a page of workers, `infos` is {worker, info, ...}.
local function scan_fleet(cursors)
  local pages = { infos = cursors.workers and {} or false }
  for name, cursor in pairs(cursors) do
    local command = name == 'workers' and 'ZSCAN' or 'HSCAN'
    cursors[name], pages[name] =
      unpack(redis.call(command, KEYS[1] .. name, cursor, 'COUNT', '100'))
    if cursors[name] == '0' then cursors[name] = nil end
  end
  for i = 1, #(pages.workers or {}), 2 do
    local info, at = redis.call('MGET', KEYS[1] .. 'worker:' .. pages.workers[i])[1], #pages.infos
    if info then
      pages.infos[at + 1], pages.infos[at + 2] = pages.workers[i], info
    end
  end
  return next(cursors) and cjson.encode(cursors) or '', pages
end
