//! Manages users, roles, tokens and revoked certificates.

use std::time::Duration;

use flotilla_client::rpc::{AttemptOutcome, LeaderCall, classify_admin_response};
use flotilla_client::{Admin, ClientError};
use flotilla_proto::ctrl_v1::access::{Change, Grant, NewToken, NewUser, Role, format_token, hash_token};
use flotilla_proto::ctrl_v1::{
    AccessRules, ChangeAccessRequest, ChangeAccessResponse, GetAccessRequest, GetAccessResponse,
};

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

/// The result of [`access_rules`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessReport {
    /// The users, roles and revoked certificates.
    pub rules: AccessRules,
    /// Where they are in force.
    pub status: AccessUpdate,
}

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
/// use flotilla_admin::users::change_access;
/// use flotilla_client::access::Change;
///
/// let update = change_access(&client.admin(), Change::DisableUser("shop".to_owned())).await?;
/// println!("these nodes may still admit it: {:?}", update.unconfirmed_nodes);
/// # Ok(())
/// # }
/// ```
pub async fn change_access(admin: &Admin, change: Change) -> Result<AccessUpdate, ClientError> {
    let request_id = admin.request_id();
    let call = LeaderCall::write_with(format!("the request to {change}"), move |node, attempt| {
        let wait_ms = u64::try_from((attempt.remaining() * 3 / 5).as_millis()).unwrap_or(u64::MAX);
        node.call(ChangeAccessRequest { request_id, change: Some(change.clone().into()), wait_ms })
    });
    let classify = |reply: ChangeAccessResponse| classify_admin_response(reply.response.clone(), reply);
    let call = LeaderCall { classify, attempt_timeout: CHANGE_ATTEMPT_TIMEOUT, ..call };
    let ChangeAccessResponse { response, enforced, unconfirmed_nodes, .. } = call.run(admin.client()).await?;
    Ok(AccessUpdate { revision: response.unwrap_or_default().token, enforced, unconfirmed_nodes })
}

/// Creates a role with these grants.
///
/// # Errors
/// Fails like [`change_access`].
pub async fn add_role(admin: &Admin, name: &str, grants: Vec<Grant>) -> Result<AccessUpdate, ClientError> {
    change_access(admin, Change::AddRole(Role { name: name.to_owned(), grants })).await
}

/// Creates a user with these roles, and returns its first token.
///
/// The token is generated here, and the cluster learns only its hash, so it cannot be shown again.
///
/// # Errors
/// Fails like [`change_access`]. If the outcome is unknown, the user may exist with a token that
/// is lost; [`add_token`] gives it another.
pub async fn add_user(
    admin: &Admin,
    name: &str,
    roles: &[&str],
) -> Result<(String, AccessUpdate), ClientError> {
    let (token, token_hash) = generate_token(admin);
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    let user = NewUser { name: name.to_owned(), roles, token_hash };
    Ok((token, change_access(admin, Change::AddUser(user)).await?))
}

/// Adds a token to `user` and returns it. The user's other tokens stay valid.
///
/// # Errors
/// Fails like [`change_access`].
pub async fn add_token(admin: &Admin, user: &str) -> Result<(String, AccessUpdate), ClientError> {
    let (token, hash) = generate_token(admin);
    Ok((token, change_access(admin, Change::AddToken(NewToken { user: user.to_owned(), hash })).await?))
}

/// Reads the users, roles and revoked certificates from the controller's leader.
///
/// # Errors
/// [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the controller's leader is unavailable.
pub async fn access_rules(admin: &Admin) -> Result<AccessReport, ClientError> {
    let classify = |reply: GetAccessResponse| match reply.rules {
        Some(_) => AttemptOutcome::Done(reply),
        None => AttemptOutcome::Unknown { reason: "the reply has neither rules nor a leader".to_owned() },
    };
    let call = LeaderCall::read("the query for the users and roles", GetAccessRequest {});
    let GetAccessResponse { rules, enforced, unconfirmed_nodes, .. } =
        LeaderCall { classify, ..call }.run(admin.client()).await?;
    let rules = rules.unwrap_or_default();
    Ok(AccessReport { status: AccessUpdate { revision: rules.revision, enforced, unconfirmed_nodes }, rules })
}

/// Returns a new token and its hash. The real environment's generator is cryptographically secure.
fn generate_token(admin: &Admin) -> (String, Vec<u8>) {
    let mut random = [0; 32];
    for chunk in random.as_chunks_mut().0 {
        *chunk = admin.environment().random.next_u64().to_le_bytes();
    }
    let token = format_token(random);
    let hash = hash_token(&token).to_vec();
    (token, hash)
}
