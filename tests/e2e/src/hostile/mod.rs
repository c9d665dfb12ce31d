//! What no client library would send: HTTP/2 by hand, over raw TCP.
//!
//! * [`h2`]: frames and header blocks, right or wrong as one likes.
//! * [`contract`]: which methods there are; [`wild`]: valid requests of all of them, and mutations of those.
//! * [`honest`]: a client that goes on as if nothing were, and notes how long it waited.

pub mod contract;
pub mod h2;
pub mod honest;
pub mod wild;
