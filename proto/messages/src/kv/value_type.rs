//! The type of a key's value: a string, one of the Redis collections, or the header of an etcd keyspace.

use super::{Code, Reply, ValueType};

impl ValueType {
    /// Returns the name that the `TYPE` command of Redis gives it.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
            Self::Keyspace => "keyspace",
        }
    }

    /// Returns whether a row of this type is the metadata row of a collection or a keyspace.
    pub fn is_collection(self) -> bool {
        self != Self::String
    }

    /// Returns the `WrongType` refusal of an operation on strings, unless this is a string.
    pub fn refuse_unless_string(self) -> Option<Reply> {
        self.is_collection().then(|| {
            let name = self.name();
            let message =
                format!("the key holds a Redis {name}, not a string: use a Redis client, or delete the key");
            Reply { value_type: self.into(), ..Reply::refused(Code::WrongType, message) }
        })
    }
}
