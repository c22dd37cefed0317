--[[
tasks/lib/given_id: detects whether a caller-chosen task ID was enqueued before.

The spec of such a task has OPTION.CONTENT_DIGEST, a digest of its name and arguments. When its
record is deleted, tasks/lib/retention keeps the digest for another day in STRING known-id:<id>.
]]
--- @import args_end, option, parse_record from tasks/lib/record

-- Returns whether the task `id` was enqueued before with the same name and arguments. Returns nil
-- if the ID is unknown.
local function is_same_request(id, digest, spec, args)
  local record, known_digest =
    unpack(redis.call('MGET', KEYS[1] .. 't:' .. id, KEYS[1] .. 'known-id:' .. id))
  if known_digest then return known_digest == digest end
  if not record then return nil end
  local first = parse_record(record)
  if not first then return false end
  known_digest = option(first, OPTION.CONTENT_DIGEST)
  if known_digest then return known_digest == digest end
  -- The existing task has no digest, because its ID was generated. Compare the name and arguments
  -- directly.
  local first_args = string.sub(record, first.args_start, args_end(first))
  if first_args == '@' then first_args = redis.call('MGET', KEYS[1] .. 'p:' .. id)[1] end
  -- If the existing task's arguments were deleted (see tasks/lib/delete_arguments), assume that
  -- they were the same as the new arguments.
  if first_args == 'null' then first_args = args end
  return first_args == args and first.name == string.match(spec, ' ([^ ]+)')
end

return { is_same_request = is_same_request }
