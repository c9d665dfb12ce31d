//! The rules of an etcd keyspace.
