//! The etcd API.
