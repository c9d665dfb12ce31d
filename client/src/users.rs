//! The [`Admin`] methods that manage users, roles, tokens and revoked certificates.

use std::time::Duration;

use flotilla_proto::ctrl_v1::access::{Change, Grant, NewToken, NewUser, Role, format_token, hash_token};
use flotilla_proto::ctrl_v1::{
    AccessRules, ChangeAccessRequest, ChangeAccessResponse, Code, GetAccessRequest, GetAccessResponse,
};
use flotilla_proto::kv_v1::Consistency;
use futures::future::BoxFuture;

use crate::admin::Admin;
use crate::attempt::{AttemptOutcome, redirect_to_leader};
use crate::context::ClientContext;
use crate::controller;
use crate::endpoint_error::EndpointErrorKind;
use crate::error::ClientError;
use crate::retry::{AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};

/// The timeout of the first attempt of a change. The leader may spend three fifths of an attempt's time on
/// waiting for the nodes.
const CHANGE_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a revision of the access rules is in force.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessUpdate {
    /// The revision of the rules.
    pub revision: u64,
    /// Whether the cluster enforces the rules. An open cluster only stores them, and admits everyone.
    pub enforced: bool,
    /// The nodes that have not confirmed the revision, because they are down, slow or cut off. Until such a
    /// node reaches the controller, it may apply older rules.
    pub unconfirmed_nodes: Vec<u64>,
}

/// The result of [`Admin::access_rules`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessReport {
    /// The users, roles and revoked certificates.
    pub rules: AccessRules,
    /// Where they are in force.
    pub status: AccessUpdate,
}

impl Admin {
    /// Changes a user, a role or the revoked certificates.
    ///
    /// The call returns when all nodes that are up apply the change, or after about 3 seconds. The result
    /// names the other nodes.
    ///
    /// # Errors
    /// [`ClientError::Admin`] if a name is invalid, if the thing to add exists, if the thing to change or
    /// remove does not, or if a limit would be exceeded. See also the [common errors](Admin#common-errors).
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::access::Change;
    ///
    /// let update = client.admin().change_access(Change::DisableUser("shop".to_owned())).await?;
    /// println!("these nodes may still admit it: {:?}", update.unconfirmed_nodes);
    /// # Ok(())
    /// # }
    /// ```
    pub fn change_access(&self, change: Change) -> BoxFuture<'_, Result<AccessUpdate, ClientError>> {
        Box::pin(async move {
            let context = self.client.context();
            let options = CallOptions {
                is_write: true,
                attempt_timeout: CHANGE_ATTEMPT_TIMEOUT,
                ..controller::call_options(Consistency::Linearizable, self.client.deadline())
            };
            // Request id 0 would disable deduplication.
            let call = ChangeCall { request_id: context.env.random.next_u64().max(1), change };
            call_with_retry(context, &call, options).await
        })
    }

    /// Creates a role with these grants.
    ///
    /// # Errors
    /// Fails like [`Admin::change_access`].
    pub async fn add_role(&self, name: &str, grants: Vec<Grant>) -> Result<AccessUpdate, ClientError> {
        self.change_access(Change::AddRole(Role { name: name.to_owned(), grants })).await
    }

    /// Creates a user with these roles, and returns its first token.
    ///
    /// The token is generated here, and the cluster learns only its hash, so it cannot be shown again.
    ///
    /// # Errors
    /// Fails like [`Admin::change_access`]. If the outcome is unknown, the user may exist with a token that
    /// is lost; [`Admin::add_token`] gives it another.
    pub async fn add_user(&self, name: &str, roles: &[&str]) -> Result<(String, AccessUpdate), ClientError> {
        let (token, token_hash) = self.generate_token();
        let roles = roles.iter().map(|role| (*role).to_owned()).collect();
        let user = NewUser { name: name.to_owned(), roles, token_hash };
        Ok((token, self.change_access(Change::AddUser(user)).await?))
    }

    /// Adds a token to `user` and returns it. The user's other tokens stay valid.
    ///
    /// # Errors
    /// Fails like [`Admin::change_access`].
    pub async fn add_token(&self, user: &str) -> Result<(String, AccessUpdate), ClientError> {
        let (token, hash) = self.generate_token();
        Ok((token, self.change_access(Change::AddToken(NewToken { user: user.to_owned(), hash })).await?))
    }

    /// Reads the users, roles and revoked certificates from the controller's leader.
    ///
    /// # Errors
    /// [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is unavailable.
    pub fn access_rules(&self) -> BoxFuture<'_, Result<AccessReport, ClientError>> {
        Box::pin(async move {
            let options = controller::call_options(Consistency::Linearizable, self.client.deadline());
            call_with_retry(self.client.context(), &GetCall, options).await
        })
    }

    /// Returns a new token and its hash. The real environment's generator is cryptographically secure.
    fn generate_token(&self) -> (String, Vec<u8>) {
        let mut random = [0; 32];
        for chunk in random.as_chunks_mut().0 {
            *chunk = self.client.context().env.random.next_u64().to_le_bytes();
        }
        let token = format_token(random);
        let hash = hash_token(&token).to_vec();
        (token, hash)
    }
}

/// The `ChangeAccess` RPC.
struct ChangeCall {
    /// The deduplication id, which is the same in every attempt.
    request_id: u64,
    change: Change,
}

impl RetryableRequest for ChangeCall {
    type Response = AccessUpdate;

    fn describe(&self) -> String {
        format!("the request to {}", self.change)
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<AccessUpdate> {
        let request = ChangeAccessRequest {
            request_id: self.request_id,
            change: Some(self.change.clone().into()),
            wait_ms: u64::try_from((target.remaining() * 3 / 5).as_millis()).unwrap_or(u64::MAX),
        };
        let send = async || {
            let mut client = context.connections.ctrl(&target.address)?;
            rpc(target, client.change_access(context.connections.request(request, target.remaining()))).await
        };
        match send().await {
            Ok(ChangeAccessResponse { leader: Some(leader), .. }) => redirect_to_leader(leader),
            Ok(ChangeAccessResponse { response, enforced, unconfirmed_nodes, .. }) => {
                let response = response.unwrap_or_default();
                match response.code() {
                    Code::Unspecified => AttemptOutcome::unknown_code(response.code),
                    Code::Ok => AttemptOutcome::Done(AccessUpdate {
                        revision: response.token,
                        enforced,
                        unconfirmed_nodes,
                    }),
                    code => AttemptOutcome::AdminRefused { code, message: response.message },
                }
            }
            Err(failure) if failure.kind == EndpointErrorKind::Malformed => {
                AttemptOutcome::AdminRefused { code: Code::Invalid, message: failure.detail }
            }
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}

/// The `GetAccess` RPC.
struct GetCall;

impl RetryableRequest for GetCall {
    type Response = AccessReport;

    fn describe(&self) -> String {
        "the query for the users and roles".to_owned()
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<AccessReport> {
        let send = async || {
            let mut client = context.connections.ctrl(&target.address)?;
            let request = context.connections.request(GetAccessRequest {}, target.remaining());
            rpc(target, client.get_access(request)).await
        };
        match send().await {
            Ok(GetAccessResponse { leader: Some(leader), .. }) => redirect_to_leader(leader),
            Ok(GetAccessResponse { rules: Some(rules), enforced, unconfirmed_nodes, .. }) => {
                let status = AccessUpdate { revision: rules.revision, enforced, unconfirmed_nodes };
                AttemptOutcome::Done(AccessReport { rules, status })
            }
            Ok(_) => {
                AttemptOutcome::Unknown { reason: "the reply has neither rules nor a leader".to_owned() }
            }
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
