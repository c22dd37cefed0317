--[[
bus/lib/delivery_log: records each message's receiving groups, and the groups that gave up on it.

Acknowledgements are not logged. A message counts as acknowledged if the group has read it, no
longer holds it, and has not given up on it.

STRING bus:delivery-log has the newest lines. At 64 KiB, its content moves to an entry of STREAM
bus:delivery-log:older, which keeps 64 entries. Both keys expire a day after their last change, so
older lines always expire first. A line has these parts:

  \t<message id>\t<entry>                             repeated for each message
  \t\r<what> <stream> <group>,<group>... <reason>\n   what: published, requeued, dead or dropped

Messages that were published together usually have consecutive stream entries, and IDs that differ
only in their last two characters. To save space, only the first ID of such a batch is written in
full. The last two characters of each further ID are appended to it.

coordq/fleet/bus/calls/queries.py parses the log lines by position.
]]
-- Logs that messages were published, requeued, dead-lettered or dropped, as `what` says. `ids` and
-- `headers` list their stream entry IDs and message headers. `reason` is optional.
local function log_deliveries(what, stream, groups, ids, headers, reason)
  local LOG_PAGE_BYTES = 65536
  local PAGES_MAX = '64'
  local KEPT_MS = '86400000'
  local REASON_MAX = 200
  -- These are positions in a message header, which begins with {"i":"<message ID>". The "stem" is
  -- the message ID without its last two characters.
  local ID_START = 7
  local STEM_END = 26
  local ID_END = 28
  local key = KEYS[1] .. 'bus:delivery-log'
  local parts = {}
  local sub = string.sub
  local size = 0
  local last_stem
  for i = 1, #ids do
    local stem = what == 'published' and sub(headers[i], ID_START, STEM_END)
    -- To save space, write only the last two characters of a message ID if the rest equals the
    -- previous ID. Its entry ID is then omitted too, and readers assume the next sequence number.
    -- That would be wrong for an entry that starts a new millisecond, whose ID ends in "-0".
    if stem and stem == last_stem and sub(ids[i], -2) ~= '-0' then
      local first_entry = parts[size]
      parts[size] = sub(headers[i], STEM_END + 1, ID_END)
      parts[size + 1] = first_entry
      size = size + 1
    else
      parts[size + 1] = '\t' .. sub(headers[i], ID_START, ID_END)
      parts[size + 2] = '\t' .. ids[i]
      size = size + 2
      last_stem = stem
    end
  end
  -- Cut the reason at the first control character, which removes any traceback.
  local text = reason and string.match(sub(reason, 1, REASON_MAX), '^%C*') or ''
  parts[#parts + 1] = '\t\r' .. what .. ' ' .. stream .. ' ' .. groups .. ' ' .. text .. '\n'
  if redis.call('APPEND', key, table.concat(parts)) >= LOG_PAGE_BYTES then
    redis.call('XADD', key .. ':older', 'MAXLEN', PAGES_MAX, '*', 'lines', redis.call('GET', key))
    redis.call('DEL', key)
    key = key .. ':older'
  end
  redis.call('PEXPIRE', key, KEPT_MS)
end

return { log_deliveries = log_deliveries }
