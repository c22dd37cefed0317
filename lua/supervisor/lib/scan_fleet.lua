--[[
supervisor/lib/scan_fleet: scans ZSET workers and several hashes together, one page per call.

Scripts return one combined cursor for all these keys. A client passes "" to begin, and gets "" back
after the last page.
]]
-- Reads one page of each key in `cursors`, which maps key names to SCAN cursors ("0" to start).
-- Returns the unfinished cursors as JSON (or ""), and the pages by key name. If `workers` is
-- scanned, pages.infos is {worker, info, ...}.
local function scan_fleet(cursors)
  local pages = { infos = cursors.workers and {} or false }
  for name, cursor in pairs(cursors) do
    local command = name == 'workers' and 'ZSCAN' or 'HSCAN'
    cursors[name], pages[name] =
      unpack(redis.call(command, KEYS[1] .. name, cursor, 'COUNT', '100'))
    if cursors[name] == '0' then cursors[name] = nil end
  end
  for i = 1, #(pages.workers or {}), 2 do
    -- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
    local info = redis.call('MGET', KEYS[1] .. 'worker:' .. pages.workers[i])[1]
    local at = #pages.infos
    if info then
      pages.infos[at + 1] = pages.workers[i]
      pages.infos[at + 2] = info
    end
  end
  return next(cursors) and cjson.encode(cursors) or '', pages
end

return { scan_fleet = scan_fleet }
