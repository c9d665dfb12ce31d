//! Tools for sending a node traffic that no client library would produce.
//!
//! * [`h2`] writes valid or invalid HTTP/2 frames over raw TCP.
//! * [`samples`] builds random requests for every gRPC method, and mutates them.
//! * [`well_behaved`] runs a normal client during an attack and records its latencies.

pub mod h2;
pub mod samples;
pub mod well_behaved;
