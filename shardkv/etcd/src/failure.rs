//! The two ways in which a request stops early.

use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::{Failure, Keyspace, Response, response};
use flotilla_types::EngineError;

/// Why a request has stopped. Its staged changes are dropped.
pub(crate) enum Stop {
    /// The same happens on every replica, and the client is told.
    Failure(Failure),
    /// This replica cannot read its rows.
    Engine(EngineError),
}

impl Stop {
    pub(crate) fn into_response(self, keyspace: Option<Keyspace>) -> Result<Response, EngineError> {
        match self {
            Self::Failure(failure) => Ok(Response { keyspace, kind: Some(response::Kind::Failure(failure)) }),
            Self::Engine(error) => Err(error),
        }
    }
}

impl From<EngineError> for Stop {
    fn from(error: EngineError) -> Self {
        Self::Engine(error)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

impl From<Reason> for Stop {
    fn from(reason: Reason) -> Self {
        failure(reason, String::new()).into()
    }
}

pub(crate) fn failure(reason: Reason, message: impl Into<String>) -> Failure {
    Failure { reason: reason.into(), message: message.into(), may_be_lost: false }
}

pub(crate) fn invalid(message: impl Into<String>) -> Stop {
    failure(Reason::Invalid, message).into()
}

pub(crate) fn limit(message: String) -> Stop {
    failure(Reason::Limit, message).into()
}
