//! What applying a command answers.

/// The result of a command. Every code except `Ok` and `Unspecified` is a refusal: nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Code {
    /// The code is missing, or this build does not know its number. The outcome is unknown.
    Unspecified = 0,
    /// Done (or done before, for a repeated request id).
    Ok = 1,
    /// A field is malformed or out of range.
    Invalid = 2,
    /// The group, node or shard does not exist.
    NotFound = 3,
    /// It exists already.
    AlreadyExists = 4,
    /// Not in this state: the last group cannot leave, a lock is held, ...
    Refused = 5,
    /// It belongs to another cluster.
    WrongCluster = 6,
    /// Over a limit.
    TooMany = 7,
    /// Not now: a cloud migration holds the configuration still, or there is no trusted time for a lock. Not remembered: the
    /// same request succeeds later.
    Paused = 8,
    /// Of a migration: somebody else has claimed it, or been assigned, since.
    Fenced = 9,
    /// Of a migration: it is over, and nothing leaves a terminal state.
    Terminal = 10,
}

/// The answer.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Response {
    /// What became of it.
    #[prost(enumeration = "Code", tag = "1")]
    pub code: i32,
    /// For people: names the field, the limit and the next step. Empty unless refused.
    #[prost(string, tag = "2")]
    pub message: String,
    /// The latest configuration's number, after this command.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// The directory's revision, after this command.
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    /// A lock's fencing token, which grows with every taking; a migration's epoch, assignment or freeze.
    #[prost(uint64, tag = "5")]
    pub token: u64,
    /// A lock that was taken, or refused since it is held: who holds it, ...
    #[prost(string, tag = "6")]
    pub holder: String,
    /// ... and until when, in milliseconds since 1970 UTC.
    #[prost(uint64, tag = "7")]
    pub expires_at_ms: u64,
    /// The cloud migration that was made or changed, or that stands in the way.
    #[prost(uint64, tag = "8")]
    pub migration: u64,
    /// How many migrations a cancellation ended.
    #[prost(uint64, tag = "9")]
    pub count: u64,
}

impl Response {
    /// Returns a successful response with no other field set. `Response::default()` is not a success.
    pub fn ok() -> Self {
        Self { code: Code::Ok.into(), ..Self::default() }
    }
}
