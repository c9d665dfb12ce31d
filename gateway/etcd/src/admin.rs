//! The handlers of `flotilla.etcd.v1.KeyspaceService`. Their errors are Flotilla's, not etcd's.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{CallRequest, Keyspace, ListRequest, ListResponse, Request, Response};
use flotilla_gateway::{Call, Error, Reason};
use flotilla_keyspace::Effect;
use flotilla_server::auth::audit;
use flotilla_types::keys::{check_keyspace_name, keyspace_name, keyspaces_prefix};
use flotilla_types::limits::KEY_BYTES_MAX;
use tonic::Status;

use crate::server::EtcdServer;
use crate::store::failure;
use crate::tenant::Tenant;

fn invalid(message: impl Into<String>) -> Status {
    Error::new(Reason::InvalidArgument, message).into()
}

/// Authorises a call, and returns its keyspace and its request.
fn admit(call: &Call, CallRequest { name, request }: CallRequest) -> Result<(Tenant, Request), Status> {
    call.caller.check_admin()?;
    check_keyspace_name(&name).map_err(invalid)?;
    let request = request.ok_or_else(|| invalid("the call is empty: set its `request`"))?;
    Ok((Tenant::new(call.clone(), name, true), request))
}

/// Says what a write does to its keyspace, without any of the data.
fn action(request: &Request) -> String {
    match &request.kind {
        Some(Kind::Create(create)) if create.import_revision.is_some() => "start a copy into".to_owned(),
        Some(Kind::Create(_)) => "create".to_owned(),
        Some(Kind::Delete(_)) => "delete".to_owned(),
        Some(Kind::SetQuota(quota)) => format!("set a quota of {} bytes for", quota.quota_bytes),
        Some(Kind::Import(_)) => "copy into".to_owned(),
        Some(Kind::FinishImport(_)) => "finish the copy into".to_owned(),
        _ => "write to".to_owned(),
    }
}

impl EtcdServer {
    pub(crate) async fn admin_list(&self, call: &Call, request: ListRequest) -> Result<ListResponse, Status> {
        call.caller.check_admin()?;
        let start = request.cursor;
        if !start.is_empty() && (!start.starts_with(&keyspaces_prefix()) || start.len() > KEY_BYTES_MAX) {
            return Err(invalid("the cursor is malformed: send that of the previous page, or none"));
        }
        let rows = self.gateway().keyspace_headers(call, start).await?;
        let cursor = rows.last().map_or_else(Bytes::new, |(key, _)| [&key[..], &[0]].concat().into());
        let describe = |(key, header): &(Bytes, Bytes)| {
            let name = String::from_utf8_lossy(keyspace_name(key)?).into_owned();
            Some(Keyspace { name, ..flotilla_keyspace::describe(header)? })
        };
        let keyspaces = rows.iter().map(describe).collect::<Option<_>>();
        Ok(ListResponse { keyspaces: keyspaces.ok_or_else(crate::error::malformed_response)?, cursor })
    }

    pub(crate) async fn admin_read(&self, call: &Call, request: CallRequest) -> Result<Response, Status> {
        let (tenant, request) = admit(call, request)?;
        if flotilla_keyspace::effect(&request) != Effect::Reads {
            return Err(invalid("the request may change the keyspace: call Write"));
        }
        Ok(self.send(&tenant, &request).await?)
    }

    pub(crate) async fn admin_write(&self, call: &Call, request: CallRequest) -> Result<Response, Status> {
        let (tenant, request) = admit(call, request)?;
        audit::detail(format_args!("{} the keyspace {}", action(&request), tenant.name));
        let response = self.send(&tenant, &request).await?;
        if let Some(reason) = failure(&response) {
            audit::outcome(reason.as_str_name());
        }
        Ok(response)
    }
}
