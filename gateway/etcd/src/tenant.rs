//! [`Tenant`]: a call, and the keyspace that it reaches.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::Call;
use flotilla_server::auth::Permission;
use flotilla_types::keys::keyspace_key;
use tonic::Status;

use crate::error;

/// An authorised call to one keyspace. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Tenant {
    pub call: Call,
    /// The keyspace's name.
    pub name: Arc<str>,
    /// The key of the keyspace's header row.
    pub key: Bytes,
    pub may_write: bool,
    /// Whether the client wants its streams and waits to end while the keyspace has no leader.
    pub requires_leader: bool,
    /// Whether this is a unary call whose response is sent as JSON.
    pub is_json: bool,
}

impl Tenant {
    /// `name` must have passed [`flotilla_types::keys::check_keyspace_name`].
    pub fn new(call: Call, name: impl Into<Arc<str>>, may_write: bool) -> Self {
        let name = name.into();
        Self {
            call,
            key: keyspace_key(name.as_bytes()),
            name,
            may_write,
            requires_leader: false,
            is_json: false,
        }
    }

    /// Fails with etcd's "permission denied" if the caller may only read.
    pub fn check_write(&self) -> Result<(), Status> {
        if self.may_write {
            return Ok(());
        }
        // This logs the denial.
        let _ = self.call.caller.check_keyspace(Permission::WriteKeyspace, &self.name);
        Err(error::permission_denied())
    }
}
