--[[
lib/sizes: names the sizes in bytes that several scripts must agree on.

A reply with several values ends with the one that brings it to PAGE_BYTES. Arguments and outcomes
of more than INLINE_MAX are stored outside the record. The short paths, lib/plain_*, write these
numbers out, to save the cost of outer locals.
]]
local PAGE_BYTES = 256 * 1024
local INLINE_MAX = 2048
