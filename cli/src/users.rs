//! `flotilla user` and `flotilla role`: manage who may use the cluster.
//!
//! A new token is the only thing that a change prints to stdout, so that a script can capture it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use anyhow::Result;
use clap::Subcommand;
use flotilla_admin::users::{self, AccessReport, AccessUpdate};
use flotilla_client::Admin;
use flotilla_client::access::{
    Change, Grant, NAME_BYTES_MAX, NewUser, Permission, ROOT, Role, TokenRecord, User, UserRole, UserState,
    UserToken, check_user_name, hash_token, token_id,
};
use flotilla_proto::duration::format_time;
use serde_json::{Map, Value, json};

use crate::etcd::parse_name;
use crate::table::{self, table};
use crate::{GlobalArgs, cert, connect, exit, output};

const NOT_ENFORCED: &str = "warning: this cluster is open, so users and roles are NOT ENFORCED: anyone who \
    reaches a node can do everything. They take effect once the nodes run with --certs-dir.";

/// Arguments of `flotilla user`.
#[derive(clap::Args, Debug)]
#[command(after_help = "A user authenticates with a token, or with a client certificate for its name. The \
    built-in user root is always an admin, has no tokens and cannot be deleted. A change returns when all \
    nodes that are up apply it, and names the others. An open cluster stores users, but does not enforce them.")]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Subcommand, Debug)]
enum UserCommand {
    /// Create a user, and print its token. The token cannot be shown again
    Add {
        /// The user's name
        name: String,
        /// Give the user this role. Repeat the flag for several [default: none]
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Let the user read and write this etcd keyspace, through the role keyspace.NAME [default: none]
        #[arg(long, value_name = "NAME", value_parser = parse_name)]
        keyspace: Option<String>,
        /// Create no token, for a user that has a client certificate
        #[arg(long)]
        no_token: bool,
    },
    /// List the users, the ids of their tokens, and the revoked certificates
    List,
    /// Delete a user and its tokens. Its certificates are refused for good, also if the name is used again
    Delete(UserName),
    /// Refuse a user's tokens and certificates until it is enabled again
    Disable(UserName),
    /// Admit a user that was disabled, or suspended by a restore or a recovery
    Enable {
        /// The user's name
        #[arg(required_unless_present = "restored")]
        name: Option<String>,
        /// Enable all users that a restore or a recovery has suspended. Disabled users stay disabled
        #[arg(long, conflicts_with = "name")]
        restored: bool,
    },
    /// Give a role to a user
    Grant(UserAndRole),
    /// Take a role from a user
    Revoke(UserAndRole),
    /// Create another token for a user, and print it. The user's other tokens stay valid
    AddToken(UserName),
    /// Revoke one of a user's tokens
    RevokeToken {
        /// The user's name
        name: String,
        /// The token's id, as `flotilla user list` shows it
        id: String,
    },
    /// Refuse a certificate, whether it is a user's, root's or a node's
    RevokeCert(Revocation),
}

#[derive(clap::Args, Debug)]
struct UserName {
    /// The user's name
    name: String,
}

#[derive(clap::Args, Debug)]
struct UserAndRole {
    /// The user's name
    user: String,
    /// The role's name
    role: String,
}

#[derive(clap::Args, Debug)]
struct Revocation {
    /// The certificate's serial number in hex, as `flotilla cert list` shows it
    serial: String,
    /// Cancel the revocation. Unless the certificate has expired, it is accepted again
    #[arg(long)]
    cancel: bool,
}

/// Arguments of `flotilla role`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A role grants permissions on the keys that start with a prefix. The empty prefix '' \
    means all keys. It can also grant an etcd keyspace, which no prefix includes. Whatever no role of a user \
    grants is denied. An open cluster stores roles, but does not enforce them."
)]
pub struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
}

#[derive(Subcommand, Debug)]
enum RoleCommand {
    /// Create a role
    Add(RoleGrants),
    /// List the roles, their grants and their users
    List,
    /// Delete a role, and take it from all users
    Delete {
        /// The role's name
        name: String,
    },
    /// Add grants to a role
    Grant(RoleGrants),
    /// Remove grants from a role. Each must match one of its grants exactly
    Revoke(RoleGrants),
}

#[derive(clap::Args, Debug)]
struct RoleGrants {
    /// The role's name
    name: String,
    /// Reading the keys with this prefix. Each of these flags can be repeated [default: none]
    #[arg(long, value_name = "PREFIX")]
    read: Vec<OsString>,
    /// Writing the keys with this prefix [default: none]
    #[arg(long, value_name = "PREFIX")]
    write: Vec<OsString>,
    /// Both --read and --write [default: none]
    #[arg(long, value_name = "PREFIX")]
    read_write: Vec<OsString>,
    /// The Redis database of these prefixes, from 0 to 15. The other APIs use database 0
    #[arg(long, value_name = "N", default_value_t = 0)]
    database: u32,
    /// Reading and writing this etcd keyspace. A user can have only one [default: none]
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    keyspace: Option<String>,
    /// Only reading and watching this etcd keyspace [default: none]
    #[arg(long, value_name = "NAME", value_parser = parse_name, conflicts_with = "keyspace")]
    read_keyspace: Option<String>,
    /// Running Lua scripts through the Redis protocol, on the keys that the user may use anyway
    #[arg(long)]
    script: bool,
    /// Everything: all keys, cluster administration, backups and users
    #[arg(long)]
    admin: bool,
}

impl RoleGrants {
    fn into_role(self) -> Role {
        let database = self.database;
        let on = |permission, prefixes: Vec<OsString>| {
            prefixes
                .into_iter()
                .map(move |prefix| Grant { database, ..Grant::new(permission, prefix.into_vec()) })
        };
        let grants = on(Permission::Read, [self.read, self.read_write.clone()].concat())
            .chain(on(Permission::Write, [self.write, self.read_write].concat()))
            .chain(self.keyspace.map(|name| Grant::on_keyspace(Permission::WriteKeyspace, name)))
            .chain(self.read_keyspace.map(|name| Grant::on_keyspace(Permission::ReadKeyspace, name)))
            .chain(self.script.then(|| Grant::new(Permission::Script, "")))
            .chain(self.admin.then(|| Grant::new(Permission::Admin, "")));
        Role { name: self.name, grants: grants.collect() }
    }

    fn into_nonempty_role(self) -> Result<Role> {
        let missing = || {
            exit::usage_error(
                "no grant is given; pass --read, --write, --read-write, --keyspace, --read-keyspace, \
                 --script or --admin",
            )
        };
        Some(self.into_role()).filter(|role| !role.grants.is_empty()).ok_or_else(missing)
    }
}

async fn admin(global: &GlobalArgs) -> Result<Admin> {
    Ok(connect::for_one_admin_operation(global).await?.admin())
}

/// Runs `flotilla user`.
pub async fn run_user(global: &GlobalArgs, args: UserArgs) -> Result<()> {
    let (change, done) = match args.command {
        UserCommand::List => return list_users(global, &users::access_rules(&admin(global).await?).await?),
        UserCommand::Add { name, roles, keyspace, no_token: false } => {
            let roles = with_keyspace_role(global, &name, roles, keyspace).await?;
            let roles: Vec<&str> = roles.iter().map(String::as_str).collect();
            let admin = admin(global).await?;
            let (token, update) = users::add_user(&admin, &name, &roles).await?;
            report_token(global, &token, &update, &format!("added user {name}"))?;
            report_certificates(global, &admin, &name).await;
            return Ok(());
        }
        UserCommand::AddToken(UserName { name }) => {
            let (token, update) = users::add_token(&admin(global).await?, &name).await?;
            return report_token(global, &token, &update, &format!("added a token to user {name}"));
        }
        UserCommand::Add { name, roles, keyspace, no_token: true } => {
            let roles = with_keyspace_role(global, &name, roles, keyspace).await?;
            let change = Change::AddUser(NewUser { name: name.clone(), roles, token_hash: Vec::new() });
            return add_or_delete(global, change, &name, "added").await;
        }
        UserCommand::Delete(UserName { name }) => {
            return add_or_delete(global, Change::DeleteUser(name.clone()), &name, "deleted").await;
        }
        UserCommand::Disable(UserName { name }) => {
            (Change::DisableUser(name.clone()), format!("user {name} is disabled"))
        }
        UserCommand::Enable { name: Some(name), .. } => {
            (Change::EnableUser(name.clone()), format!("user {name} is enabled"))
        }
        UserCommand::Enable { name: None, .. } => {
            (Change::EnableRestored(true), "all restored users are enabled".to_owned())
        }
        UserCommand::Grant(UserAndRole { user, role }) => {
            let done = format!("user {user} has role {role}");
            (Change::GrantRole(UserRole { user, role }), done)
        }
        UserCommand::Revoke(UserAndRole { user, role }) => {
            let done = format!("user {user} no longer has role {role}");
            (Change::RevokeRole(UserRole { user, role }), done)
        }
        UserCommand::RevokeToken { name, id } => {
            // Clap would repeat the value in its error, and it may be the token itself.
            let invalid = || exit::usage_error("a token's id is 8 hex digits; see flotilla user list");
            let id = u32::from_str_radix(&id, 16).ok().filter(|_| id.len() == 8).ok_or_else(invalid)?;
            let done = format!("revoked token {id:08x} of user {name}");
            (Change::RevokeToken(UserToken { user: name, id }), done)
        }
        UserCommand::RevokeCert(Revocation { serial, cancel: false }) => {
            cert::check_revocation(global, &serial)?;
            (Change::RevokeCertificate(serial.clone()), format!("certificate {serial} is revoked"))
        }
        UserCommand::RevokeCert(Revocation { serial, cancel: true }) => (
            Change::UnrevokeCertificate(serial.clone()),
            format!("certificate {serial} is no longer revoked"),
        ),
    };
    apply(global, change, &done).await
}

/// Returns the `roles` of the new `user`, with the one that grants `keyspace`. Creates that role if needed.
async fn with_keyspace_role(
    global: &GlobalArgs,
    user: &str,
    mut roles: Vec<String>,
    keyspace: Option<String>,
) -> Result<Vec<String>> {
    let Some(keyspace) = keyspace else { return Ok(roles) };
    check_user_name(user).map_err(exit::usage_error)?;
    let name: String =
        format!("keyspace.{keyspace}").replace(['{', '}'], "_").chars().take(NAME_BYTES_MAX).collect();
    let role =
        Role { name: name.clone(), grants: vec![Grant::on_keyspace(Permission::WriteKeyspace, &keyspace)] };
    let admin = admin(global).await?;
    let rules = users::access_rules(&admin).await?.rules;
    match rules.role(&name) {
        // Adding the user is about to fail.
        _ if rules.user(user).is_some() => {}
        None => drop(users::change_access(&admin, Change::AddRole(role)).await?),
        Some(existing) if *existing == role => {}
        Some(existing) => {
            return Err(exit::failure(format!(
                "the role {name} exists with other grants ({}); run `flotilla role add ROLE --keyspace \
                 {keyspace}`, and pass --role ROLE instead",
                grants_text(existing)
            )));
        }
    }
    roles.push(name);
    Ok(roles)
}

async fn add_or_delete(global: &GlobalArgs, change: Change, name: &str, verb: &str) -> Result<()> {
    let admin = admin(global).await?;
    report_change(global, &users::change_access(&admin, change).await?, &format!("{verb} user {name}"))?;
    report_certificates(global, &admin, name).await;
    Ok(())
}

/// Says which certificates count for `name`, whose user was just added or deleted. The change has succeeded,
/// so a failure to find out is no error.
async fn report_certificates(global: &GlobalArgs, admin: &Admin, name: &str) {
    if global.json {
        return;
    }
    let Ok(AccessReport { rules, status }) = users::access_rules(admin).await else { return };
    let text = match (rules.user(name), rules.certificate_cutoff_ms(name)) {
        _ if !status.enforced => return,
        (Some(_), 0) => "any certificate that the CA has issued for that name is accepted".to_owned(),
        (Some(_), cutoff_ms) => {
            format!(
                "only certificates that are issued for that name after {} are accepted",
                format_time(cutoff_ms)
            )
        }
        (None, 0) => "run flotilla ctl finalize before you use the name again, or the user's certificates \
                      will count for the new user"
            .to_owned(),
        (None, _) => "its certificates are refused for good, also if you use the name again".to_owned(),
    };
    output::stderr_line(text);
}

/// Runs `flotilla role`.
pub async fn run_role(global: &GlobalArgs, args: RoleArgs) -> Result<()> {
    let (change, done) = match args.command {
        RoleCommand::List => return list_roles(global, &users::access_rules(&admin(global).await?).await?),
        RoleCommand::Add(grants) => {
            let role = grants.into_role();
            warn_of_wildcards(&role);
            let done = format!("added role {}: {}", role.name, grants_text(&role));
            (Change::AddRole(role), done)
        }
        RoleCommand::Delete { name } => (Change::DeleteRole(name.clone()), format!("deleted role {name}")),
        RoleCommand::Grant(grants) => {
            let role = grants.into_nonempty_role()?;
            warn_of_wildcards(&role);
            let done = format!("granted to role {}: {}", role.name, grants_text(&role));
            (Change::Grant(role), done)
        }
        RoleCommand::Revoke(grants) => {
            let role = grants.into_nonempty_role()?;
            let done = format!("revoked from role {}: {}", role.name, grants_text(&role));
            (Change::Revoke(role), done)
        }
    };
    apply(global, change, &done).await
}

fn warn_of_wildcards(role: &Role) {
    for grant in role.grants.iter().filter(|grant| grant.prefix.contains(&b'*')) {
        output::stderr_line(format_args!(
            "warning: * is not a wildcard, so {grant} covers only keys with a literal *. A prefix such as \
             shop/ covers all keys that start with it, and '' covers all keys."
        ));
    }
}

async fn apply(global: &GlobalArgs, change: Change, done: &str) -> Result<()> {
    report_change(global, &users::change_access(&admin(global).await?, change).await?, done)
}

fn report_change(global: &GlobalArgs, update: &AccessUpdate, done: &str) -> Result<()> {
    if global.json {
        print_json(update, [])?;
    } else {
        output::stderr_line(done);
    }
    warn(update);
    Ok(())
}

fn report_token(global: &GlobalArgs, token: &str, update: &AccessUpdate, done: &str) -> Result<()> {
    let id = format!("{:08x}", token_id(&hash_token(token)));
    if global.json {
        print_json(update, [("token", token.into()), ("token_id", id.into())])?;
    } else {
        output::stderr_line(format_args!(
            "{done}\nthe token has id {id}; save it now, it cannot be shown again"
        ));
        output::line(token)?;
    }
    warn(update);
    Ok(())
}

fn print_json<const N: usize>(update: &AccessUpdate, fields: [(&str, Value); N]) -> Result<()> {
    let status = [
        ("revision", json!(update.revision)),
        ("enforced", json!(update.enforced)),
        ("unconfirmed_nodes", json!(update.unconfirmed_nodes)),
    ];
    output::json(&status.into_iter().chain(fields).collect())
}

/// Says on stderr where the rules are not in force.
fn warn(update: &AccessUpdate) {
    if !update.enforced {
        return output::stderr_line(NOT_ENFORCED);
    }
    if !update.unconfirmed_nodes.is_empty() {
        output::stderr_line(format_args!(
            "warning: these nodes have not confirmed the latest rules: {}. Until they reach the controller, \
             they may apply older ones. Check again with flotilla user list.",
            join(update.unconfirmed_nodes.iter().map(u64::to_string))
        ));
    }
}

fn join(items: impl Iterator<Item = String>) -> String {
    let text = items.collect::<Vec<_>>().join(", ");
    if text.is_empty() { "none".to_owned() } else { text }
}

fn grants_text(role: &Role) -> String {
    join(role.grants.iter().map(Grant::to_string))
}

fn state_name(user: &User) -> &'static str {
    match user.state() {
        UserState::Enabled => "enabled",
        UserState::Disabled => "disabled",
        UserState::Restored => "restored",
    }
}

fn token_text(token: &TokenRecord) -> String {
    match token.created_ms {
        0 => format!("{:08x}", token.id()),
        _ => format!("{:08x} ({})", token.id(), format_time(token.created_ms)),
    }
}

fn list_users(global: &GlobalArgs, AccessReport { rules, status }: &AccessReport) -> Result<()> {
    if global.json {
        let token =
            |it: &TokenRecord| json!({ "id": format!("{:08x}", it.id()), "created_ms": it.created_ms });
        let user = |user: &User| {
            let tokens: Value = user.tokens.iter().map(token).collect();
            json!({ "name": user.name, "state": state_name(user), "roles": user.roles, "tokens": tokens })
        };
        let users = rules.users.iter().map(user).collect();
        print_json(status, [("users", users), ("revoked_certificates", json!(rules.revoked_serials))])?;
    } else {
        let mut users = table(["user", "state", "roles", "tokens"]);
        users.add_row([ROOT, "enabled", "(built-in admin)", "none"]);
        for user in &rules.users {
            let roles = join(user.roles.iter().cloned());
            let tokens = join(user.tokens.iter().map(token_text));
            users.add_row([user.name.as_str(), state_name(user), &roles, &tokens]);
        }
        let mut text = table::render(&users);
        if !rules.revoked_serials.is_empty() {
            text += &format!("\nrevoked certificates:\n  {}\n", rules.revoked_serials.join("\n  "));
        }
        if rules.users.iter().any(|user| user.state() == UserState::Restored) {
            text += "\nRestored users came from a backup or a recovery, and are refused until you run \
                     flotilla user enable.\n";
        }
        output::raw(&[text.as_bytes()])?;
    }
    warn(status);
    Ok(())
}

fn list_roles(global: &GlobalArgs, AccessReport { rules, status }: &AccessReport) -> Result<()> {
    let users_of = |role: &Role| -> Vec<String> {
        rules.users.iter().filter(|user| user.roles.contains(&role.name)).map(|it| it.name.clone()).collect()
    };
    if global.json {
        let grant = |grant: &Grant| {
            let mut object = Map::from_iter([("permission".to_owned(), grant.permission().name().into())]);
            if grant.permission().is_for_keyspace() {
                object.insert("keyspace".to_owned(), grant.keyspace.as_str().into());
            } else {
                output::put_bytes(&mut object, "prefix", &grant.prefix);
            }
            object.extend((grant.database != 0).then(|| ("database".to_owned(), grant.database.into())));
            Value::Object(object)
        };
        let role = |role: &Role| {
            let grants: Value = role.grants.iter().map(grant).collect();
            json!({ "name": role.name, "grants": grants, "users": users_of(role) })
        };
        print_json(status, [("roles", rules.roles.iter().map(role).collect())])?;
    } else {
        let mut roles = table(["role", "grants", "users"]);
        for role in &rules.roles {
            roles.add_row([role.name.clone(), grants_text(role), join(users_of(role).into_iter())]);
        }
        output::raw(&[table::render(&roles).as_bytes()])?;
    }
    warn(status);
    Ok(())
}
