"""Copies one namespace to another Redis: python copy_namespace.py OLD_URL NEW_URL NAMESPACE.

Stop your applications, workers and supervisors first. RQ's own keys are not copied.

To leave the embedded server, keep it running with `coordq top`, and copy from
unix://$FOLDER/redis.sock. Then set COORDQ_BLOB_URL=$FOLDER/blobs and
COORDQ_MEMORY_STORE=sqlite://$FOLDER, or fill new stores as in a restore.
"""

import sys
from typing import Any

import redis


def connect(url: str) -> Any:
    if "+cluster" in url:  # with the address of one node
        return redis.RedisCluster.from_url(url.replace("+cluster", ""))
    return redis.Redis.from_url(url)


old_url, new_url, namespace = sys.argv[1:]
old, new = connect(old_url), connect(new_url)
pattern = "cq:{" + namespace + ".*"
if any(new.scan_iter(pattern, count=1000)):
    sys.exit(f"The new server already has keys that match {pattern}.")

copied = 0
for key in old.scan_iter(pattern, count=1000):
    expires_at = old.pexpiretime(key)  # negative if it does not expire
    if value := old.dump(key):
        new.restore(key, max(expires_at, 0), value, absttl=True, replace=True)
        copied += 1
print(f"Copied {copied} keys.")
