--[[
flows/count_unfinished_page: counts the unfinished tasks on a page of a large flow.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  from      "0", then what the page before returned

Returns  {token, from, open, lost}
         token   changes with every change of the flow: pages with different tokens do not add up;
                 "" when there is nothing to count, because it is not running, or is being retried
         from    of the next page, "" after the last
         open    how many
         lost    how many records are gone or cannot be read

tasks/repair_inconsistency corrects the flow's counter by the sum: suspect "left".
]]
--- @include tasks/lib/record
--- @include flows/lib/unfinished_flow_tasks
local PAGE = 250
local flow = ARG.flow
local from = tonumber(ARG.from)
local token = flow_token(flow)
if token == '' then return { '', '', 0, 0 } end
local more = from + PAGE < redis.call('LLEN', KEYS[1] .. 'flow:' .. flow .. ':ids')
local open, lost = count_unfinished(flow, from, from + PAGE - 1)
return { token, more and string.format('%.0f', from + PAGE) or '', open, lost }
