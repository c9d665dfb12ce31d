//! `flotilla etcd`: creates, lists, changes and deletes the keyspaces of the etcd API, and copies data in.

mod connection;
mod copy;
mod source;
mod target;
mod watch;

use std::io::IsTerminal;

use anyhow::{Context, Result};
use clap::Subcommand;
use flotilla_admin::keyspaces::Keyspaces;
use flotilla_admin::users::{self, AccessReport};
use flotilla_client::access::{Permission, ROOT};
use flotilla_client::{Client, ShardConfig};
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::{
    CreateRequest, Keyspace, Request, Response, SetQuotaRequest, request, response,
};
use flotilla_proto::format;
use flotilla_types::keys::{check_keyspace_name, keyspace_key};
use flotilla_types::shard_of_key;
use serde_json::{Value, json};

pub use self::connection::PASSWORD_VAR;
use crate::table::{render, table};
use crate::{GlobalArgs, connect, exit, output, units};

const AFTER_HELP: &str = "\
A keyspace is one whole etcd, with its own revisions, history, leases and quota. The keyspace `default` is \
created at its first write. These commands need an admin, and use the gRPC port (--endpoints).

Examples:
  flotilla etcd create prod --quota 16GiB
  flotilla etcd list
  flotilla etcd copy 10.0.0.7:2379 staging
  flotilla etcd delete staging";

/// Arguments of `flotilla etcd`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct EtcdArgs {
    #[command(subcommand)]
    command: EtcdCommand,
}

#[derive(Subcommand, Debug)]
enum EtcdCommand {
    /// Create an empty keyspace
    Create {
        /// The keyspace's name: up to 64 ASCII letters, digits and ._-{}. A {hashtag} chooses its shard
        #[arg(value_parser = parse_new_name)]
        name: String,
        /// The most space for its keys, their history and its leases [default: 8GiB]
        #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
        quota: Option<u64>,
    },
    /// List the keyspaces with their sizes, quotas, revisions and shards
    List,
    /// Change the quota of a keyspace. While it is exceeded, puts fail and deletes work
    Quota {
        /// The keyspace's name
        #[arg(value_parser = parse_name)]
        name: String,
        /// The most space for its keys, their history and its leases, such as 16GiB
        #[arg(value_name = "SIZE", value_parser = parse_quota)]
        quota: u64,
    },
    /// Delete a keyspace with all its data. It is no error if the keyspace does not exist
    Delete {
        /// The keyspace's name
        #[arg(value_parser = parse_name)]
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Copy a running etcd, or a keyspace of any cluster, into a new keyspace, with its revisions and leases
    Copy(Box<copy::CopyArgs>),
}

/// Parses the name of a keyspace.
pub fn parse_name(text: &str) -> Result<String, String> {
    check_keyspace_name(text).map(|()| text.to_owned())
}

/// Parses the name of a keyspace that is about to be created.
fn parse_new_name(text: &str) -> Result<String, String> {
    if text == ROOT {
        return Err(
            "this name is reserved, because the user root reaches `default`; choose another".to_owned()
        );
    }
    parse_name(text)
}

fn parse_quota(text: &str) -> Result<u64, String> {
    let bytes = units::parse_size::<i64>(text)?.unsigned_abs();
    if bytes == 0 { Err("a quota must be above 0, such as 16GiB".to_owned()) } else { Ok(bytes) }
}

/// Runs `flotilla etcd`.
pub async fn run(global: &GlobalArgs, args: EtcdArgs) -> Result<()> {
    if let EtcdCommand::Copy(args) = &args.command {
        return Box::pin(copy::run(global, args)).await;
    }
    let client = connect::for_admin_operations(global).await?;
    let keyspaces = Keyspaces::of(&client);
    let report = |name: &str, response, verb: &str| {
        let keyspace = accepted(name, response)?.0;
        if global.json {
            return output::json(&to_json(&keyspace, &client.config()));
        }
        let quota = format::bytes(keyspace.quota_bytes);
        output::line(format_args!("keyspace {name} {verb} a quota of {quota}"))
    };
    match args.command {
        EtcdCommand::Create { name, quota } => {
            let options = CreateRequest { quota_bytes: quota.unwrap_or(0), ..CreateRequest::default() };
            report(&name, keyspaces.create(&name, options).await?, "was created with")?;
            Box::pin(report_grants(&client, &name)).await;
            Ok(())
        }
        EtcdCommand::Quota { name, quota } => {
            let kind = Some(request::Kind::SetQuota(SetQuotaRequest { quota_bytes: quota }));
            report(&name, keyspaces.write(&name, Request { kind, is_copy: false }).await?, "now has")
        }
        EtcdCommand::List => list(global, &keyspaces.list().await?, &client.config()),
        EtcdCommand::Delete { name, yes } => {
            delete(global, &keyspaces, &name, yes).await?;
            Box::pin(report_grants(&client, &name)).await;
            Ok(())
        }
        EtcdCommand::Copy(_) => unreachable!("handled above"),
    }
}

fn list(global: &GlobalArgs, keyspaces: &[Keyspace], config: &ShardConfig) -> Result<()> {
    if global.json {
        let keyspaces: Vec<Value> = keyspaces.iter().map(|keyspace| to_json(keyspace, config)).collect();
        return output::json(&json!({ "keyspaces": keyspaces }));
    }
    if keyspaces.is_empty() {
        return output::line("no keyspaces; `default` is created at its first write");
    }
    let mut rows =
        table(["keyspace", "state", ">size", ">quota", ">keys", ">leases", ">revision", ">shard", ">group"]);
    for keyspace in keyspaces {
        let (shard, gid) = placement(keyspace, config);
        rows.add_row([
            keyspace.name.clone(),
            state(keyspace).to_owned(),
            format::bytes(keyspace.bytes),
            format::bytes(keyspace.quota_bytes),
            keyspace.keys.to_string(),
            keyspace.leases.to_string(),
            keyspace.revision.to_string(),
            shard.to_string(),
            gid.to_string(),
        ]);
    }
    output::raw(&[render(&rows).as_bytes()])
}

async fn delete(global: &GlobalArgs, keyspaces: &Keyspaces, name: &str, is_confirmed: bool) -> Result<()> {
    let found = keyspaces.describe(name).await?;
    if let Some(keyspace) = &found {
        if !is_confirmed {
            confirm_deletion(keyspace)?;
        }
        keyspaces.delete(name, keyspace.id).await?;
    }
    match found {
        _ if global.json => output::json(&json!({ "name": name, "deleted": found.is_some() })),
        Some(_) => output::line(format_args!("keyspace {name} was deleted")),
        None => output::line(format_args!("keyspace {name} does not exist; nothing was deleted")),
    }
}

/// Names the users with a grant on `name`. A grant outlives its keyspace, and applies to the next one.
async fn report_grants(client: &Client, name: &str) {
    let Ok(AccessReport { rules, .. }) = users::access_rules(&client.admin()).await else {
        return output::stderr_line(format_args!(
            "warning: cannot check who may use a keyspace named {name}; see `flotilla role list`"
        ));
    };
    for role in &rules.roles {
        let holders = rules.users.iter().filter(|user| user.roles.contains(&role.name));
        let holders = holders.map(|user| user.name.as_str()).collect::<Vec<_>>().join(", ");
        for grant in role.grants.iter().filter(|grant| grant.keyspace == name && !holders.is_empty()) {
            let flag =
                if grant.permission() == Permission::ReadKeyspace { "--read-keyspace" } else { "--keyspace" };
            output::stderr_line(format_args!(
                "note: these users may use any keyspace named {name}: {holders}. To end that, run \
                 `flotilla role revoke {} {flag} {name}`",
                role.name
            ));
        }
    }
}

fn confirm_deletion(keyspace: &Keyspace) -> Result<()> {
    let Keyspace { name, keys, .. } = keyspace;
    let loss = format!("keyspace {name} has {keys} keys, and its deletion cannot be undone");
    if !std::io::stdin().is_terminal() {
        return Err(exit::usage_error(format!("{loss}; pass --yes to confirm it")));
    }
    output::stderr_line(format_args!("{loss}. Type `{name}` to continue:"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("cannot read the confirmation")?;
    if answer.trim() == name { Ok(()) } else { Err(exit::failure("not confirmed; nothing has changed")) }
}

/// Returns the keyspace's state and the result in `response`, or its failure as an error.
fn accepted(name: &str, response: Response) -> Result<(Keyspace, Option<response::Kind>)> {
    let keyspace = Keyspace { name: name.to_owned(), ..response.keyspace.unwrap_or_default() };
    let Some(response::Kind::Failure(failure)) = &response.kind else { return Ok((keyspace, response.kind)) };
    Err(exit::failure(match failure.reason() {
        Reason::KeyspaceNotFound => {
            format!("keyspace {name} does not exist; `flotilla etcd list` shows those that do")
        }
        Reason::KeyspaceExists => format!(
            "keyspace {name} already exists, with {} keys at revision {}; choose another name, or overwrite \
             it with `flotilla etcd copy --replace`",
            keyspace.keys, keyspace.revision
        ),
        Reason::NoSpace => format!(
            "keyspace {name} has reached its quota of {}; pass a larger --quota",
            format::bytes(keyspace.quota_bytes)
        ),
        reason if failure.message.is_empty() => {
            format!("keyspace {name} has refused the request: {}", reason.as_str_name())
        }
        _ => format!("keyspace {name} has refused the request: {}", failure.message),
    }))
}

fn state(keyspace: &Keyspace) -> &'static str {
    match keyspace {
        Keyspace { is_importing: true, .. } => "copying",
        _ if keyspace.is_full() => "full",
        _ => "open",
    }
}

/// Returns the keyspace's shard, and the group that `config` assigns it to.
fn placement(keyspace: &Keyspace, config: &ShardConfig) -> (u32, u64) {
    let shard_count = u32::try_from(config.shards.len()).unwrap_or(u32::MAX).max(1);
    let shard = shard_of_key(&keyspace_key(keyspace.name.as_bytes()), shard_count);
    (shard.get(), config.owner(shard).get())
}

fn to_json(keyspace: &Keyspace, config: &ShardConfig) -> Value {
    let (shard, gid) = placement(keyspace, config);
    json!({
        "name": keyspace.name,
        "id": format!("{:016x}", keyspace.id),
        "state": state(keyspace),
        "bytes": keyspace.bytes,
        "live_bytes": keyspace.live_bytes,
        "quota_bytes": keyspace.quota_bytes,
        "keys": keyspace.keys,
        "leases": keyspace.leases,
        "revision": keyspace.revision,
        "compacted": keyspace.compacted,
        "shard": shard,
        "gid": gid,
    })
}
