"""Elections, a registry and ordered logs on a compare-and-set, in etcd or in Redis."""
