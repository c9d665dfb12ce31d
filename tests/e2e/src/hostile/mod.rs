//! What no client library would send: HTTP/2 by hand, over raw TCP.
//!
//! * [`h2`]: frames and header blocks, right or wrong as one likes.
//! * [`samples`]: a valid request for every gRPC method, and mutations of those.
//! * [`well_behaved`]: a client that goes on as if nothing were, and notes how long it waited.

pub mod h2;
pub mod samples;
pub mod well_behaved;
