//! Malicious clients on raw TCP: random bytes, invalid HTTP/2, floods, wrong lengths, thousands of idle
//! connections, and streams that are never read. Some attacks also target the HTTP port. A well-behaved
//! client runs throughout and must keep acceptable latency.
//!
//! Byzantine Raft members are out of scope, because members trust each other.

mod amplification;
mod calls;
mod fixture;
mod framing;
mod gateway;
mod http;
mod slow_clients;
