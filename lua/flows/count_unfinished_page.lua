--[[
flows/count_unfinished_page: counts the unfinished tasks on a page of a large flow.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  from      the cursor: "0" at first, then the previous call's `from`

Returns  {token, from, open, lost}
         token   a value that changes whenever the flow changes. Add up the pages' counts only if
                 their tokens are equal. It is "" if the flow is not running or is being retried.
         from    the cursor for the next page; "" after the last page
         open    how many tasks on this page are unfinished
         lost    how many of the page's task records are missing or unreadable

tasks/repair_inconsistency uses the sum to correct the flow's `left` counter.
]]
--- @import count_unfinished, flow_token from flows/lib/unfinished_flow_tasks

local PAGE = 250
local flow = ARG.flow
local from = tonumber(ARG.from)
local token = flow_token(flow)
if token == '' then return { '', '', 0, 0 } end
local more = from + PAGE < redis.call('LLEN', KEYS[1] .. 'flow:' .. flow .. ':ids')
local open, lost = count_unfinished(flow, from, from + PAGE - 1)
return { token, more and string.format('%.0f', from + PAGE) or '', open, lost }
