--[[
tasks/lib/provisional_digest: recognizes a task while the caller's outbox may send it again.

An OPTION.CONTENT_DIGEST that ends with "+" is *provisional*. It is not stored in the spec. The
enqueue writes it to STRING known-id:<id> at once, where tasks/lib/given_id finds it. The caller
shortens that key's life after it has deleted the task from its outbox.
]]
local provisional_digest = {}

-- Removes a provisional digest from `request.spec`, and returns it, or nil.
function provisional_digest.take(request)
  local before, digest, after =
    string.match(request.spec, '^(.*) ' .. OPTION.CONTENT_DIGEST .. '=(%x+)%+(.*)$')
  if digest then request.spec = before .. after end
  return digest
end

function provisional_digest.remember(ids, digest)
  local DAY_MS = '86400000'
  for _, id in ipairs(ids) do
    redis.call('SET', KEYS[1] .. 'known-id:' .. id, digest, 'PX', DAY_MS)
  end
end

return provisional_digest
