--[[
lib/clock: reads the time from Redis.

Defines `now` (milliseconds) and `now_us` (microseconds) since 1970, and `now_text`, because Lua is
slow at writing numbers. A client's clock never decides when a lease ends or a delayed task is due.
]]
local TIME = redis.call('TIME')
local now_us = tonumber(TIME[1]) * 1000000 + tonumber(TIME[2])
local now = math.floor(now_us / 1000)
local now_text = string.format('%d', now)
