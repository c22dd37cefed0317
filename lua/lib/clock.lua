--[[
lib/clock: reads the time from Redis.

`now` is the time in milliseconds since 1970, and `now_us` is the same in microseconds. `now_text`
is `now` as a string, formatted once because Lua is slow at that. A client's clock never decides
when a lease ends or a delayed task is due.
]]
local TIME = redis.call('TIME')
local now_us = tonumber(TIME[1]) * 1000000 + tonumber(TIME[2])
local now = math.floor(now_us / 1000)
local now_text = string.format('%d', now)

return { now_us = now_us, now = now, now_text = now_text }
