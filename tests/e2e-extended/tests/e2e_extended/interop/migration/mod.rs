//! Cloud migration with SeaweedFS, a real S3 server that checks signatures and part sizes and can be killed.

mod applications;
mod consistency;
mod credentials;
mod how_to;
mod live_migration;
mod object_store;
mod point_in_time;
