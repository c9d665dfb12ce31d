//! Strangers on raw TCP who mean no good, against real nodes: noise, broken HTTP/2, floods, lies about lengths, thousands
//! of silent connections, streams that nobody reads; some of it on the HTTP port too. Meanwhile an honest client goes on, and
//! must not notice much.
//!
//! Does not check what a member could do that lies within Raft: members trust each other.

mod calls;
mod fixture;
mod framing;
mod http;
mod slow_clients;
