--[[
tasks/lib/shrink_output: frees the memory that Redis has reserved for more output of an ended task.

Redis allocates the last node of a stream with 4 KiB, which is far more than a short answer needs. A
copy of the stream has its exact size. jobs/lib/log uses this too, since most logs stay short.
]]
local function shrink_output(key)
  -- Copying takes time, and would save little of a larger output.
  local BYTES_MAX = 64 * 1024
  -- This is the output of no task.
  local copy_key = KEYS[1] .. 'output:'
  local bytes = tonumber(redis.pcall('MEMORY', 'USAGE', key))
  if bytes and bytes <= BYTES_MAX and redis.pcall('COPY', key, copy_key, 'REPLACE') == 1 then
    redis.call('RENAME', copy_key, key)
  end
end

return { shrink_output = shrink_output }
