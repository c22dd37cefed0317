"""The consensus stores: etcd, and a quorum of Redis servers that only vote."""
