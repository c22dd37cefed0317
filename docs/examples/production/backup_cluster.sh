# Backs up a Redis Cluster. PRIMARIES holds the URLs of the primaries, separated by spaces.
#
# Tasks on different shards wait for each other, so the snapshots must show the same moment. Writes
# are therefore paused until all snapshots have begun. Run this with `sh -e`, and again if it fails
# or if the first two lines outlast the pause of three seconds.
for node in $PRIMARIES; do redis-cli -e -u "$node" CLIENT PAUSE 3000 WRITE; done
for node in $PRIMARIES; do redis-cli -e -u "$node" BGSAVE; done
for node in $PRIMARIES; do redis-cli -e -u "$node" CLIENT UNPAUSE; done
for node in $PRIMARIES; do
    while redis-cli -u "$node" INFO persistence | grep -q rdb_bgsave_in_progress:1; do sleep 1; done
    redis-cli -u "$node" INFO persistence | grep rdb_last_bgsave_status:ok
done
# Now copy the dump.rdb of each primary, before a `save` rule replaces it, and keep the output of
# CLUSTER NODES with them.
#
# To restore, stop all nodes. Restore each snapshot on the primary that serves its hash slots and on
# that primary's replicas, leave nodes.conf as it is, and start the nodes. The hash slots must be
# divided as they were at the time of the backup, so make a new backup after resharding.
