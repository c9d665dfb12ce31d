//! The reply to an operation. A refusal is an ordinary reply with a code, never an error of the state
//! machine.

use super::{Code, Reply};

impl Reply {
    /// Returns a successful reply with no other field set. `Reply::default()` is not a success.
    pub fn ok() -> Self {
        Self { code: Code::Ok.into(), ..Self::default() }
    }

    /// Returns a reply with only `code` and `message` set.
    pub fn refused(code: Code, message: impl Into<String>) -> Self {
        Self { code: code.into(), message: message.into(), ..Self::default() }
    }

    /// Returns whether the code is final: `Ok`, `NoKey` or `CompareFailed`.
    pub fn is_outcome(&self) -> bool {
        matches!(self.code(), Code::Ok | Code::NoKey | Code::CompareFailed)
    }
}
