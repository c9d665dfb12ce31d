//! RESP2 and RESP3: requests and replies as bytes.

pub(crate) mod error;
pub(crate) mod output;
pub mod parser;
pub(crate) mod value;
