//! Golden stories: each file in `tests/stories/` lists commands and their expected output, in goldenscript
//! format. The testkit's invariants are checked after every command.
//!
//! A prefix such as `r7:` sets the request id, and parentheses suppress a command's output. These commands
//! are proposed to the controller (see `migrations` for those of cloud migrations):
//!
//! ```text
//! bootstrap [cluster=ID] [shards=N] [controllers=N] [version=N]              remove-node NODE
//! register NODE [cluster=ID] [disk=ID] [address=HOST:PORT] [peer=HOST:PORT] [zone=NAME] [version=N]
//! join GID=NODE-NODE...          leave GID...
//! move SHARD GID                 move-many BASE_CONFIG SHARD=GID...       cancel-move SHARD
//! release-shard SHARD
//! report GID INCARNATION SETTLED_CONFIG [initialised=BOOL] [member=ID]
//! change-replicas GID [add=NODE] [remove=NODE] [lost=BOOL]
//! finish-replica-change GID INCARNATION REVISION MEMBER...
//! drain NODE                     undrain NODE                             configure NAME VALUE
//! lock HOLDER TTL_MS [maybe_duplicate=BOOL]                               unlock TOKEN
//! ```
//!
//! `config [NUM]`, `registry`, `nodes`, `status`, `rows`, `digest`, `pins`, `migrations` and `files ID` print
//! state. `options [FIELD=VALUE]...` starts over with an empty controller, `clock MS` sets the timestamp of
//! later commands, and `reopen` simulates a restart. In the output, `g1` is a group, `n1` a node, and `m1` a
//! member id or a migration.
//!
//! To regenerate the expected output, run
//! `UPDATE_GOLDENFILES=1 cargo test --workspace --test shardctrler stories` and review every changed line.

mod migrations;

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;

use flotilla_shardctrler::api::command::{
    Bootstrap, CancelMove, ChangeReplicas, Command, Configure, Drain, FinishReplicaChange, Join, Kind, Leave,
    Lock, Move, MoveMany, NewGroup, Register, RemoveNode, Report, Unlock,
};
use flotilla_shardctrler::api::{ChangeCause, GroupRecord, Replica, ReplicaChange};
use flotilla_shardctrler::{Code, ConfigLookup, Options, Query, QueryResult, Response, RowKey};
use flotilla_shardctrler_testkit::{CLUSTER, TestCtrler};
use flotilla_types::ShardConfig;
use goldenscript::ArgumentConsumer;

test_each_file::test_each_path! { in "./shardctrler/tests/stories" as stories => super::run_story }

fn run_story(path: &Path) {
    let mut runner = StoryRunner { ctrler: TestCtrler::new(Options::default()), now_ms: 0 };
    goldenscript::run(&mut runner, path).expect("the story's file is readable and well formed");
}

struct StoryRunner {
    ctrler: TestCtrler,
    now_ms: u64,
}

type StoryOutput = Result<String, Box<dyn Error>>;

impl goldenscript::Runner for StoryRunner {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &goldenscript::Command, context: &goldenscript::Context) -> StoryOutput {
        let mut args = command.consume_args();
        let text = match command.name.as_str() {
            "options" => self.options(&mut args)?,
            "clock" => self.clock(&mut args)?,
            "reopen" => self.reopen(),
            "config" => show_config_lookup(&self.ctrler.config(optional_arg(&mut args)?)),
            "registry" => self.registry(),
            "nodes" => self.nodes(),
            "status" => self.status(),
            "rows" => self.rows(),
            "digest" => self.digest(),
            "pins" => format!("pinned: {:?}", Vec::from_iter(self.ctrler.state_machine.pinned_shards())),
            "migrations" => self.migrations(),
            "files" => self.files(required_arg(&mut args)?),
            name => {
                let kind = parse_command(name, &mut args)?;
                self.propose(context.prefix.as_deref(), kind)?
            }
        };
        args.reject_next()?;
        Ok(text)
    }
}

impl StoryRunner {
    fn propose(&mut self, prefix: Option<&str>, mut kind: Kind) -> StoryOutput {
        if let Kind::Report(report) = &mut kind
            && report.member == 0
        {
            let group = self.ctrler.state_machine.registry().group(report.gid);
            report.member = group.map_or(0, |group| group.replicas[0].member);
        }
        let request_id = prefix.map(|id| id.trim_start_matches('r').parse()).transpose()?.unwrap_or(0);
        let old = self.ctrler.state_machine.latest_config().clone();
        let is_migration = matches!(kind, Kind::Migration(_));
        let locking = matches!(kind, Kind::Lock(_) | Kind::Unlock(_));
        let command = Command { request_id, now_ms: self.now_ms, kind: Some(kind) };
        let response = self.ctrler.apply_command(command);
        if is_migration {
            return Ok(show_migration(&response));
        }
        let mut text = show_response(&response, locking);
        let new = self.ctrler.state_machine.latest_config();
        if new.num != old.num {
            let moved = old.shards.iter().zip(&new.shards).filter(|(old, new)| old != new).count();
            write!(text, "\n  {}; {moved} moved", show_config(new))?;
        }
        Ok(text)
    }

    fn options(&mut self, args: &mut ArgumentConsumer<'_>) -> StoryOutput {
        let mut options = Options::default();
        while let Some((key, value)) = args.next_key() {
            match key {
                "retained_configs_min" => options.retained_configs_min = value.parse()?,
                "retained_configs_max" => options.retained_configs_max = value.parse()?,
                "cached_responses_max" => options.cached_responses_max = value.parse()?,
                "retained_torn_down_groups" => options.retained_torn_down_groups = value.parse()?,
                _ => return Err(format!("unknown option {key}").into()),
            }
        }
        self.ctrler = TestCtrler::new(options);
        Ok(String::new())
    }

    fn clock(&mut self, args: &mut ArgumentConsumer<'_>) -> StoryOutput {
        self.now_ms = required_arg(args)?;
        Ok(String::new())
    }

    fn reopen(&mut self) -> String {
        self.ctrler.reopen();
        "reopened from storage".to_owned()
    }

    fn registry(&self) -> String {
        let registry = self.ctrler.state_machine.registry();
        let header = format!("revision {}, {} shards", registry.revision, registry.shards);
        std::iter::once(header).chain(registry.groups.iter().map(show_group)).collect::<Vec<_>>().join("\n")
    }

    fn nodes(&self) -> String {
        let nodes = self.ctrler.state_machine.registry().nodes.iter();
        nodes
            .map(|n| {
                let drained = if n.drained { " drained" } else { "" };
                let is_default = n.peer_address == format!("10.0.0.{}:7400", n.node);
                let peer = if is_default { String::new() } else { format!(" peer {}", n.peer_address) };
                let redis = if n.redis_address.is_empty() { "" } else { " redis " };
                let addresses = format!("{}{peer}{redis}{}", n.address, n.redis_address);
                format!("n{} at {addresses} zone {:?} disk {}{drained}", n.node, n.zone, n.disk)
            })
            .collect::<Vec<_>>()
            .join("\n")
    }

    fn status(&self) -> String {
        match self.ctrler.query(Query::Status) {
            QueryResult::Status(status) => format!("{status:?}"),
            other => format!("{other:?}"),
        }
    }

    fn migrations(&self) -> String {
        let all = self.ctrler.state_machine.migrations().values();
        all.map(migrations::show_job).collect::<Vec<_>>().join("\n")
    }

    fn files(&self, id: u64) -> String {
        match self.ctrler.query(Query::MigrationFiles(id, 0, u32::MAX)) {
            QueryResult::MigrationFiles(files) => {
                files.iter().map(migrations::show_file).collect::<Vec<_>>().join("\n")
            }
            other => format!("{other:?}"),
        }
    }

    fn rows(&self) -> String {
        let view = self.ctrler.engine.view();
        let keys = flotilla_types::Reader::scan(&view, b"", b"").map(|row| {
            let (key, _) = row.expect("the in-memory engine does not fail");
            format!("{:?}", RowKey::decode(&key).expect("stored keys are valid"))
        });
        keys.collect::<Vec<_>>().join(" ")
    }

    fn digest(&self) -> String {
        format!("{:016x}", self.ctrler.digest())
    }
}

fn parse_command(name: &str, args: &mut ArgumentConsumer<'_>) -> Result<Kind, Box<dyn Error>> {
    Ok(match name {
        "bootstrap" => Kind::Bootstrap(bootstrap(args)?),
        "register" => Kind::Register(register(args)?),
        "join" => Kind::Join(join(args)?),
        "leave" => Kind::Leave(Leave { gids: numbers(args)? }),
        "change-replicas" => Kind::ChangeReplicas(ChangeReplicas {
            force: true,
            gid: required_arg(args)?,
            add: keyword_arg(args, "add", 0)?,
            remove: keyword_arg(args, "remove", 0)?,
            cause: if keyword_arg(args, "lost", false)? { ChangeCause::Lost } else { ChangeCause::default() }
                .into(),
            ..ChangeReplicas::default()
        }),
        "finish-replica-change" => Kind::FinishReplicaChange(FinishReplicaChange {
            gid: required_arg(args)?,
            incarnation: required_arg(args)?,
            revision: required_arg(args)?,
            members: numbers(args)?,
        }),
        "drain" => Kind::Drain(Drain { node: required_arg(args)?, undo: false, force: true }),
        "undrain" => Kind::Drain(Drain { node: required_arg(args)?, undo: true, force: true }),
        "remove-node" => Kind::RemoveNode(RemoveNode { node: required_arg(args)? }),
        "move" => Kind::Move(Move { shard: required_arg(args)?, gid: required_arg(args)?, release: false }),
        "release-shard" => Kind::Move(Move { shard: required_arg(args)?, gid: 0, release: true }),
        "cancel-move" => Kind::CancelMove(CancelMove { shard: required_arg(args)? }),
        "move-many" => Kind::MoveMany(MoveMany { base: required_arg(args)?, moves: moves(args)? }),
        "configure" => {
            Kind::Configure(Configure { name: required_arg(args)?, value: required_arg(args)?, force: true })
        }
        "report" => Kind::Report(Report {
            gid: required_arg(args)?,
            incarnation: required_arg(args)?,
            settled: required_arg(args)?,
            initialised: keyword_arg(args, "initialised", true)?,
            member: keyword_arg(args, "member", 0)?,
        }),
        "lock" => {
            let holder = required_arg(args)?;
            let ttl_ms = required_arg(args)?;
            Kind::Lock(Lock { holder, ttl_ms, maybe_duplicate: keyword_arg(args, "maybe_duplicate", false)? })
        }
        "unlock" => Kind::Unlock(Unlock { token: required_arg(args)? }),
        _ => match migrations::parse_command(name, args)? {
            Some(command) => Kind::Migration(command),
            None => return Err(format!("unknown command {name}").into()),
        },
    })
}

fn bootstrap(args: &mut ArgumentConsumer<'_>) -> Result<Bootstrap, Box<dyn Error>> {
    let nodes: u64 = keyword_arg(args, "controllers", 3)?;
    let replica = |node| Replica { node, member: node, disk: 100 + node };
    Ok(Bootstrap {
        cluster_version: keyword_arg(args, "version", 1)?,
        id: 0,
        cluster: keyword_arg(args, "cluster", CLUSTER.to_owned())?,
        shards: keyword_arg(args, "shards", 8)?,
        controllers: (1..=nodes).map(replica).collect(),
    })
}

fn register(args: &mut ArgumentConsumer<'_>) -> Result<Register, Box<dyn Error>> {
    let node = required_arg(args)?;
    Ok(Register {
        cluster: keyword_arg(args, "cluster", CLUSTER.to_owned())?,
        node,
        disk: keyword_arg(args, "disk", node.saturating_add(100))?,
        address: keyword_arg(args, "address", format!("10.0.0.{node}:7100"))?,
        peer_address: keyword_arg(args, "peer", format!("10.0.0.{node}:7400"))?,
        redis_address: keyword_arg(args, "redis", String::new())?,
        etcd_address: String::new(),
        zone: keyword_arg(args, "zone", String::new())?,
        cluster_version_min: 1,
        cluster_version_max: keyword_arg(args, "version", 1)?,
    })
}

fn join(args: &mut ArgumentConsumer<'_>) -> Result<Join, Box<dyn Error>> {
    let mut groups = Vec::new();
    while let Some((gid, nodes)) = args.next_key() {
        let nodes = nodes.split('-').filter(|node| !node.is_empty()).map(str::parse);
        groups.push(NewGroup { gid: gid.parse()?, nodes: nodes.collect::<Result<_, _>>()? });
    }
    Ok(Join { groups })
}

/// Parses moves of the form `SHARD=GID`.
fn moves(args: &mut ArgumentConsumer<'_>) -> Result<Vec<Move>, Box<dyn Error>> {
    let mut moves = Vec::new();
    while let Some((shard, gid)) = args.next_key() {
        moves.push(Move { shard: shard.parse()?, gid: gid.parse()?, release: false });
    }
    Ok(moves)
}

fn required_arg<T: std::str::FromStr<Err: Error + 'static>>(
    args: &mut ArgumentConsumer<'_>,
) -> Result<T, Box<dyn Error>> {
    Ok(args.next_pos().ok_or("an argument is missing")?.parse()?)
}

fn optional_arg<T: std::str::FromStr<Err: Error + 'static>>(
    args: &mut ArgumentConsumer<'_>,
) -> Result<Option<T>, Box<dyn Error>> {
    Ok(args.next_pos().map(str::parse).transpose()?)
}

fn keyword_arg<T: std::str::FromStr<Err: Error + 'static>>(
    args: &mut ArgumentConsumer<'_>,
    name: &str,
    default: T,
) -> Result<T, Box<dyn Error>> {
    Ok(args.take_key(name).map(str::parse).transpose()?.unwrap_or(default))
}

fn numbers(args: &mut ArgumentConsumer<'_>) -> Result<Vec<u64>, Box<dyn Error>> {
    let mut numbers = Vec::new();
    while let Some(number) = args.next_pos() {
        numbers.push(number.parse()?);
    }
    Ok(numbers)
}

fn show_response(response: &Response, locking: bool) -> String {
    let Response { config, revision, token, .. } = response;
    let mut text = match response.code() {
        Code::Ok => format!("ok: config {config}, revision {revision}"),
        code => format!("{code:?}: {}", response.message),
    };
    if locking && !response.holder.is_empty() {
        write!(text, ", held by {} until {}", response.holder, response.expires_at_ms)
            .expect("writing to a String does not fail");
    }
    if *token > 0 {
        write!(text, ", token {token}").expect("writing to a String does not fail");
    }
    text
}

fn show_migration(response: &Response) -> String {
    let Response { migration, token, count, .. } = response;
    let mut text = match response.code() {
        Code::Ok => format!("ok: m{migration}"),
        code => format!("{code:?}: {} (m{migration})", response.message),
    };
    for (name, number) in [("token", token), ("count", count)] {
        if *number > 0 {
            write!(text, ", {name} {number}").expect("writing to a String does not fail");
        }
    }
    text
}

fn show_config_lookup(lookup: &ConfigLookup) -> String {
    match lookup {
        ConfigLookup::Found(config) => show_config(config),
        other => format!("{other:?}"),
    }
}

/// Formats a config as runs of consecutive shards with the same owner: `config 2: g1=0..3 g2=4..7`.
fn show_config(config: &ShardConfig) -> String {
    let mut runs: Vec<(u64, usize, usize)> = Vec::new();
    for (shard, gid) in config.shards.iter().enumerate() {
        match runs.last_mut() {
            Some((owner, _, last)) if owner == gid => *last = shard,
            _ => runs.push((*gid, shard, shard)),
        }
    }
    let show = |(gid, first, last): &(u64, usize, usize)| match first == last {
        true => format!(" g{gid}={first}"),
        false => format!(" g{gid}={first}..{last}"),
    };
    format!("config {}:{}", config.num, runs.iter().map(show).collect::<String>())
}

fn show_group(group: &GroupRecord) -> String {
    let replicas = group.replicas.iter().map(|r| format!("n{}/m{}/disk{}", r.node, r.member, r.disk));
    let left =
        if group.leave_config > 0 { format!(" leave_config {}", group.leave_config) } else { String::new() };
    format!(
        "g{} incarnation {} {:?}{} settled {}{left}: {}",
        group.gid,
        group.incarnation,
        group.state(),
        if group.initialised { " initialised" } else { "" },
        group.settled,
        replicas.collect::<Vec<_>>().join(" "),
    ) + &group.change.as_ref().map_or_else(String::new, show_change)
}

fn show_change(change: &ReplicaChange) -> String {
    let removals: Vec<String> =
        change.removing.iter().map(|r| format!("n{}/m{}", r.node, r.member)).collect();
    let ReplicaChange { revision, adding_node, .. } = change;
    let adding = if *adding_node == 0 { String::new() } else { format!("n{adding_node}") };
    format!(
        "; {:?} change at revision {revision}: adding [{adding}], removing [{}]",
        change.cause(),
        removals.join(" ")
    )
}
