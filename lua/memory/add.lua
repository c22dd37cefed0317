--[[
memory/add: stores an entry in the agents' memory.
Call it only on shard 0.

If the entry already exists, its count is incremented. It keeps its body, gains the new tags, and
keeps the higher importance and the later expiry. A cold (archived) entry becomes warm again;
memory/lib/memory explains these tiers.

To edit an entry in place, pass its own ID as `supersedes`. Its tags, importance and expiry are then
replaced instead of merged. Pass -1 as `importance`, or ',' as `tags`, to leave that value
unchanged.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  nonce       a unique ID that makes this call idempotent
ARGV[2]  id          the entry ID, which is a digest of the entry
ARGV[3]  body        the entry's content, data and author, as JSON
ARGV[4]  namespace   the memory namespace
ARGV[5]  scope       the entry's scope
ARGV[6]  type        the entry's type
ARGV[7]  importance  a number from 0 to 1
ARGV[8]  tags        comma-separated tags
ARGV[9]  ttl_ms      the time to live. Pass 0 for no expiry, or -1 to keep the expiry of the entry
                     that is being superseded.
ARGV[10] supersedes  the ID of an older entry that this one replaces, or '' if there is none
ARGV[11] tier_max    the maximum number of entries in each of the hot and warm tiers
ARGV[12] bytes_max   the maximum total size of all hot and warm bodies and vectors
ARGV[13] tags_max    the maximum number of tags per entry
ARGV[14] former_id   the ID under which 0.5.0 would have stored the entry, or '' to ignore it

Returns  {'ok', new, state, body, warm, bytes, used, limit}
         new       1 if the entry was created, or 0 if it already existed
         state     the entry's metadata (see memory/lib/memory), or '' if this is a retry and the
                   entry has since been removed
         body      the stored body if it differs from the given body, otherwise ''
         warm      the number of warm entries
         bytes     the total size of all hot and warm entries
         used      the bytes that the agents' memory uses in Redis, or 0 without maxmemory
         limit     the bytes that it may use, or 0 without maxmemory
         Any other reply means that nothing was stored:
         {'full', tier}              the entry would exceed `tier_max` or `bytes_max`
         {'maxmemory', limit, tier}  the entry would exceed `limit`
         {'tags'}                    the entry would have too many tags
         {'former'}                  `former_id` exists, and may be the same entry
         {'missing'}                 the entry to supersede does not exist
         {'superseded', by}          the entry to supersede was already replaced by the entry `by`
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import add_entry, read_addition from memory/lib/memory_add

return add_entry(read_addition(ARGV, ARG_INDEX.nonce))
