"""The consensus store on etcd."""
