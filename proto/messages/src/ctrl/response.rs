//! The response to a controller command.

use super::{Code, Response};

impl Response {
    /// Returns a successful response with no other field set. `Response::default()` is not a success.
    pub fn ok() -> Self {
        Self { code: Code::Ok.into(), ..Self::default() }
    }
}
