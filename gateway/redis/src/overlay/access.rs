//! Which keys a caller may name and list.

use bytes::Bytes;
use flotilla_gateway::Error;
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::keys::{
    DATABASE_PREFIX_BYTES, RESERVED_MESSAGE, database_key, database_prefix, is_reserved, split_database,
};
use flotilla_types::limits::KEY_BYTES_MAX;

use crate::resp::error;
use crate::resp::value::Value;

/// Checks that `name` is a valid key of `database`, and that `caller` has `permission` on it.
///
/// # Errors
/// Returns the error reply if not.
pub(crate) fn check_key(
    caller: &Caller,
    permission: Permission,
    database: u8,
    name: &Bytes,
) -> Result<(), Value> {
    let bytes_max = if database == 0 { KEY_BYTES_MAX } else { KEY_BYTES_MAX - DATABASE_PREFIX_BYTES };
    if !(1..=bytes_max).contains(&name.len()) {
        let message = format!("ERR the key is {} bytes: keys must be 1 to {bytes_max} bytes", name.len());
        return Err(Value::error(message));
    }
    if is_reserved(name) {
        return Err(Value::error(format!("ERR {RESERVED_MESSAGE}")));
    }
    caller.check_key(permission, &database_key(database, name)).map_err(error::reply)
}

/// Returns the stored prefixes that cover exactly the keys of `database` whose names start with `wanted` and
/// that the caller may read. They ascend, and none starts with another.
pub(crate) fn readable_prefixes(caller: &Caller, database: u8, wanted: &[u8]) -> Result<Vec<Bytes>, Error> {
    let stored = Bytes::from([&database_prefix(database)[..], wanted].concat());
    if is_reserved(wanted) || stored.len() > KEY_BYTES_MAX {
        return Ok(Vec::new());
    }
    let intersect = |granted: Vec<u8>| match granted.starts_with(&stored) {
        true => Some(Bytes::from(granted)),
        false => stored.starts_with(&granted).then(|| stored.clone()),
    };
    Ok(caller.readable_prefixes(database)?.into_iter().filter_map(intersect).collect())
}

/// Returns a stored key without the prefix of its database.
pub(crate) fn name_of(key: &Bytes) -> Bytes {
    split_database(key).map_or_else(Bytes::new, |(_, name)| key.slice_ref(name))
}
