--[[
flows/start: starts a flow whose pages are complete: tasks that wait for nothing become ready.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  name      for people
ARGV[3]  total     how many tasks it has
ARGV[4]  ttl_s     how long it is kept after its end
ARGV[5]  mailbox   "" or who is told of its end: "<id>\n<JSON: id, name, state>"
ARGV[6]  about     JSON: description, labels, returns, callbacks
ARGV[7]  force     "!" also while the fleet is read-only, else ""
ARGV[8]  needs     see flows/lib/admit_flow

Returns  "ok"      also when an earlier call did it
         "missing" there is no such flow; it may have been deleted
         "gap"     it does not have that many tasks
         {"no-room", queue, tasks, bytes}  see flows/lib/admit_flow: nothing was changed
         an error STOPPED <who and why>: the fleet is read-only, nothing was changed
]]
--- @once
--- @include lib/layout
--- @include durability/lib/require_replica
--- @include flows/lib/start_flow
return start_flow(
  nil,
  ARG.flow,
  ARG.name,
  ARG.total,
  ARG.ttl_s,
  ARG.mailbox,
  ARG.about,
  ARG.force,
  ARG.needs
)
