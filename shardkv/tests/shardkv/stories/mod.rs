//! Golden stories: each file of `shardkv/tests/stories/` is one test. The commands are the variants of
//! [`Command`], and a prefix such as `g1:` names the group. To regenerate the expected output, run with
//! `UPDATE_GOLDENFILES=1` and review the diff.
//!
//! The output abbreviates group 1 as `g1`, shard 0 as `s0`, config 2 as `c2` and version 3 as `v3`. `s0@c2`
//! is the prefix of shard 0 as acquired at config 2. A cursor is printed as `Phase(key, counter, rounds)`,
//! and a tombstone as `-key`.

mod commands;
mod show;

use std::error::Error;
use std::fmt::Write as _;

use commands::Command;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, Tick};
use flotilla_shardkv::api::freeze::{ExpireFreeze, Freeze, RenewFreeze, Thaw};
use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::{
    Query, QueryResult, RowKind, ScanQuery, ShardPhase, TransferCursor, TransferPhase, TransferReply, WriteId,
};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv::values::{ChangeRow, DataRow, SessionRow};
use flotilla_shardkv::{Action, Options};
use flotilla_shardkv_testkit::cluster::{self, ChunkInFlight, Group, TestCluster, invariants};
use flotilla_shardkv_testkit::steps::txn_of;
use flotilla_types::{ConfigNum, GroupId, ShardId, StateMachine};
use goldenscript::Context;

test_each_file::test_each_path! { in "./shardkv/tests/stories" => run_story }

fn run_story(path: &std::path::Path) {
    goldenscript::run(&mut StoryRunner { cluster: TestCluster::new(1) }, path).expect("the story runs");
}

struct StoryRunner {
    cluster: TestCluster,
}

impl goldenscript::Runner for StoryRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> Result<String, Box<dyn Error>> {
        let gid = context.prefix.as_deref().and_then(|prefix| prefix.strip_prefix('g'));
        let gid = GroupId(gid.map_or(Ok(0), str::parse)?);
        match command {
            Command::Shards(shards) => self.cluster = TestCluster::new(*shards),
            Command::Group {
                gid,
                incarnation,
                session_rows_max,
                session_window_ms,
                delta_rounds_max,
                seal_threshold_bytes,
            } => {
                let mut options =
                    Options::new(GroupId(*gid), ConfigNum((*incarnation).max(1)), self.cluster.shards);
                let limits = &mut options.limits;
                limits.session_rows_max = session_rows_max.unwrap_or(limits.session_rows_max);
                limits.session_window_ms = session_window_ms.unwrap_or(limits.session_window_ms);
                limits.delta_rounds_max = delta_rounds_max.unwrap_or(limits.delta_rounds_max);
                limits.seal_threshold_bytes = seal_threshold_bytes.unwrap_or(limits.seal_threshold_bytes);
                self.cluster.groups.push(Group::new(options));
            }
            Command::Config(num, owners) => {
                assert_eq!(*num, self.cluster.configs.len() as u64, "configs must be numbered consecutively");
                self.cluster.publish_config(owners.clone());
            }
            Command::Time(now_ms) => self.cluster.now_ms = 1_000_000 + now_ms,
            Command::TrustClocks(answer) => self.cluster.has_trusted_clocks = answer == "yes",
            Command::ChunkBytes(bytes) => self.cluster.chunk_bytes = *bytes,
            Command::Settle => return Ok(format!("{} commands\n", self.cluster.settle())),
            other => return self.run_at_group(gid, other),
        }
        Ok(String::new())
    }
}

impl StoryRunner {
    fn run_at_group(&mut self, gid: GroupId, command: &Command) -> Result<String, Box<dyn Error>> {
        let now_ms = self.cluster.now_ms;
        let reply = match command {
            Command::Put { key, value, id, ttl } => {
                return self.write(gid, key, id, cluster::put(key.as_bytes(), value.as_bytes(), *ttl));
            }
            Command::Append { key, value, id } => {
                return self.write(gid, key, id, cluster::append(key.as_bytes(), value.as_bytes()));
            }
            Command::Delete { key, id } => return self.write(gid, key, id, cluster::delete(key.as_bytes())),
            Command::Cas { key, old, new, id } => return self.write(gid, key, id, cas(key, old, new)),
            Command::Txn { ops, id } => {
                let ops = ops.iter().map(|op| parse_op(op)).collect::<Result<Vec<_>, _>>()?;
                let key = primary_key(&ops[0]);
                return self.write(gid, &key, id, OpKind::Txn(txn_of(ops)));
            }
            Command::Get(key) => self.group(gid)?.get(&cluster::to_bytes(key.as_bytes()), now_ms),
            Command::Scan { shard, from, limit } => return self.scan(gid, *shard, from, *limit),
            Command::Tick(shard) => self.group(gid)?.tick(*shard, now_ms),
            Command::Expire(shard) => self.commit(gid, Kind::Expire(Tick { shard: *shard, now_ms }))?,
            Command::Reconfigure(num) => {
                let config = self.cluster.configs.get(*num as usize).cloned().ok_or("no such config")?;
                self.commit(gid, Kind::Reconfigure(config))?
            }
            Command::Deliver(message) => {
                let chunk = self.cluster.messages.get(*message).ok_or("no such message")?.chunk.clone();
                self.commit(gid, Kind::InsertShards(chunk))?
            }
            Command::Seal { shard, config, phase } => {
                let phase =
                    if phase.as_deref() == Some("rows") { TransferPhase::Rows } else { TransferPhase::Delta };
                let cursor = Some(TransferCursor { phase: phase.into(), ..TransferCursor::default() });
                self.commit(gid, Kind::Seal(Seal { shard: *shard, config: *config, cursor, now_ms }))?
            }
            Command::DeleteShards(shard, config) => {
                self.commit(gid, Kind::DeleteShards(MoveId { shard: *shard, config: *config }))?
            }
            Command::AckSourceGc(shard, config) => {
                self.commit(gid, Kind::AckSourceGc(MoveId { shard: *shard, config: *config }))?
            }
            other => return self.run_freeze_command(gid, other),
        };
        Ok(format!("{}\n", show::reply(&reply)))
    }

    fn run_freeze_command(&mut self, gid: GroupId, command: &Command) -> Result<String, Box<dyn Error>> {
        let now_ms = self.cluster.now_ms;
        let kind = match command {
            Command::Freeze { freeze, config, lease, migration } => Kind::Freeze(Freeze {
                freeze: *freeze,
                migration: migration.unwrap_or(9),
                config: *config,
                lease_ms: (*lease).max(1),
                writes_wait: false,
                now_ms,
            }),
            Command::Thaw(freeze) => Kind::Thaw(Thaw { freeze: *freeze, now_ms: 0 }),
            Command::RenewFreeze(freeze) => Kind::RenewFreeze(RenewFreeze { freeze: *freeze }),
            Command::ExpireFreeze(freeze, renewals) => {
                Kind::ExpireFreeze(ExpireFreeze { freeze: *freeze, renewals: *renewals, now_ms: 0 })
            }
            other => return self.run_local_command(gid, other),
        };
        Ok(format!("{}\n", show::reply(&self.commit(gid, kind)?)))
    }

    fn proof(&mut self, gid: GroupId, freeze: u64) -> Result<String, Box<dyn Error>> {
        Ok(match self.group(gid)?.leader.query(Query::Freeze(freeze)) {
            QueryResult::Freeze(None) => "not active\n".to_owned(),
            QueryResult::Freeze(Some(proof)) => format!(
                "freeze {} of migration {} at c{} time {}: {} earlier thaws, {} writes, {} renewals\n",
                proof.freeze,
                proof.migration,
                proof.config,
                proof.at_ms,
                proof.thaws,
                proof.writes,
                proof.renewals
            ),
            other => return Err(format!("{other:?}").into()),
        })
    }

    fn precheck(
        &mut self,
        gid: GroupId,
        key: &str,
        value: &str,
        id: &Option<String>,
    ) -> Result<String, Box<dyn Error>> {
        let id = id.as_deref().map(|text| parse_id(text, self.cluster.now_ms)).transpose()?;
        let id = id.unwrap_or_else(|| self.cluster.fresh_id());
        let shard = flotilla_types::shard_of_key(key.as_bytes(), self.cluster.shards).get();
        let op = cluster::put(key.as_bytes(), value.as_bytes(), 0);
        let write = cluster::write_of(shard, id, op, self.cluster.now_ms);
        Ok(match self.group(gid)?.leader.query(Query::PrecheckWrite(write)) {
            QueryResult::NoRefusal => "not refused\n".to_owned(),
            QueryResult::Reply(reply) => format!("{}\n", show::reply(&reply)),
            other => return Err(format!("{other:?}").into()),
        })
    }

    // Runs the commands that do not map to a single log entry.
    fn run_local_command(&mut self, gid: GroupId, command: &Command) -> Result<String, Box<dyn Error>> {
        match command {
            Command::Pull { shard, via } => return self.pull(gid, ShardId(*shard), via.is_some()),
            Command::RunActions => {
                let actions = self.group(gid)?.leader.kv.actions();
                let done = actions.iter().filter(|action| self.cluster.step(gid, action)).count();
                return Ok(format!("{done} commands\n"));
            }
            Command::Actions => {
                let actions = self.group(gid)?.leader.kv.actions();
                return Ok(actions.iter().map(|action| format!("{}\n", show::action(action))).collect());
            }
            Command::Status => return self.status(gid),
            Command::FreezeProof(freeze) => return self.proof(gid, *freeze),
            Command::PrecheckPut { key, value, id } => return self.precheck(gid, key, value, id),
            Command::Rows => return self.rows(gid),
            Command::Restart => self.group(gid)?.leader.restart(),
            Command::Lag => {
                let group = self.group(gid)?;
                group.lagging = Some(group.leader.clone_from_rows());
            }
            Command::CollectGarbage => {
                return Ok(format!("{} ranges deleted\n", self.group(gid)?.leader.collect_garbage()));
            }
            _ => return Err("unhandled story command".into()),
        }
        Ok(String::new())
    }

    fn group(&mut self, gid: GroupId) -> Result<&mut Group, Box<dyn Error>> {
        self.cluster.group(gid).ok_or_else(|| "no such group; use a prefix such as g1:".into())
    }

    fn commit(&mut self, gid: GroupId, kind: Kind) -> Result<flotilla_shardkv::api::Reply, Box<dyn Error>> {
        Ok(self.group(gid)?.commit(kind))
    }

    fn write(
        &mut self,
        gid: GroupId,
        key: &str,
        id: &Option<String>,
        op: OpKind,
    ) -> Result<String, Box<dyn Error>> {
        let id = id.as_deref().map(|text| parse_id(text, self.cluster.now_ms)).transpose()?;
        Ok(format!("{}\n", show::reply(&self.cluster.write(gid, key.as_bytes(), id, op))))
    }

    fn scan(&mut self, gid: GroupId, shard: u32, from: &str, limit: usize) -> Result<String, Box<dyn Error>> {
        let start = cluster::to_bytes(from.as_bytes());
        let scan = ScanQuery { shards: vec![ShardId(shard)], start, rows_max: limit, ..ScanQuery::default() };
        let query = Query::Scan { scan, now_ms: self.cluster.now_ms };
        let page = match self.group(gid)?.leader.query(query) {
            QueryResult::Page(page) => page,
            QueryResult::NeedsTick(_) => return Ok("NeedsTick\n".to_owned()),
            QueryResult::Reply(reply) => return Ok(format!("{}\n", show::reply(&reply))),
            other => return Err(format!("{other:?}").into()),
        };
        let mut out = String::new();
        for row in &page.rows {
            writeln!(out, "{} = {} v{}", show::text(&row.key), show::text(&row.value), row.version)?;
        }
        let next = page.next.map_or("end".to_owned(), |key| format!("next {}", show::text(&key)));
        writeln!(out, "{next} c{} v{}", page.config, page.version)?;
        Ok(out)
    }

    fn pull(&mut self, gid: GroupId, shard: ShardId, lagging: bool) -> Result<String, Box<dyn Error>> {
        let Some(action) = self.cluster.pull_action(gid, shard) else {
            return Ok("nothing to pull\n".to_owned());
        };
        let Action::Pull { from, .. } = &action else { return Err("expected a pull".into()) };
        let source = self.cluster.groups.iter().find(|group| group.leader.kv.gid() == *from);
        let source = source.ok_or("no such source")?;
        let replica = if lagging {
            source.lagging.as_ref().ok_or("the source has no lagging replica; run `lag` first")?
        } else {
            &source.leader
        };
        let answer = self.cluster.query_transfer(replica, &action);
        let mut out = format!("{} -> ", show::action(&action));
        match answer {
            TransferReply::Chunk(chunk) => {
                writeln!(out, "message {}: {}", self.cluster.messages.len(), show::chunk(&chunk))?;
                self.cluster.messages.push(ChunkInFlight { to: gid, chunk });
            }
            other => writeln!(out, "{other:?}")?,
        }
        Ok(out)
    }

    fn status(&mut self, gid: GroupId) -> Result<String, Box<dyn Error>> {
        let status = self.group(gid)?.leader.status();
        let mut out = format!(
            "config {} settled {} pending_source_gcs {}\n",
            status.config, status.settled, status.pending_source_gcs
        );
        for freeze in &status.freezes {
            writeln!(out, "frozen by freeze {} for migration {}", freeze.freeze, freeze.migration)?;
        }
        for shard in &status.shards {
            let phase: ShardPhase = shard.phase();
            write!(out, "s{} {phase:?} c{} v{}", shard.shard, shard.config, shard.version)?;
            write!(out, " keys {} bytes {} sessions {}", shard.keys, shard.bytes, shard.sessions)?;
            if let Some(moving) = &shard.moving {
                write!(out, "; move step {}, peer g{} at c{}", moving.step, moving.peer, moving.config)?;
                write!(out, ", {} bytes done, {} remaining", moving.bytes_done, moving.bytes_remaining)?;
            }
            out.push('\n');
        }
        Ok(out)
    }

    fn rows(&mut self, gid: GroupId) -> Result<String, Box<dyn Error>> {
        let mut out = String::new();
        for (key, value) in invariants::rows(&self.group(gid)?.leader, b"", b"") {
            let key = RowKey::decode(&key).ok_or("expected a row key")?;
            let value = match &key {
                RowKey::Data { .. } => DataRow::decode(&value).map(|row| {
                    let expiry = if row.expires_at_ms == 0 {
                        String::new()
                    } else {
                        format!(" expires at {}", row.expires_at_ms)
                    };
                    format!("{} v{}{expiry}", show::text(&row.value), row.version)
                }),
                RowKey::Session { .. } => SessionRow::decode(&value).map(|row| {
                    format!(
                        "seq {} at {} {:?} v{}",
                        row.seq, row.issued_at_ms, row.result.code, row.result.version
                    )
                }),
                RowKey::Change { .. } => ChangeRow::decode(&value).map(|row| match row.kind {
                    RowKind::Data => format!("data {}", show::text(&row.key)),
                    RowKind::Session => "session".to_owned(),
                }),
                _ => None,
            };
            if let Some(value) = value {
                writeln!(out, "{} = {value}", show::row_key(&key))?;
            }
        }
        Ok(out)
    }
}

// Parses `client.seq` or `client/lane.seq`, optionally followed by `@issued_at` (relative to the start time).
fn parse_id(text: &str, now_ms: u64) -> Result<WriteId, Box<dyn Error>> {
    let (text, issued_at_ms) = match text.split_once('@') {
        Some((text, at)) => (text, 1_000_000 + at.parse::<u64>()?),
        None => (text, now_ms),
    };
    let (client, seq) = text.split_once('.').ok_or("a write id must have the form client.seq")?;
    let (client, lane) = client.split_once('/').unwrap_or((client, "0"));
    Ok(WriteId { client: client.parse()?, lane: lane.parse()?, seq: seq.parse()?, issued_at_ms })
}

fn cas(key: &str, old: &str, new: &str) -> OpKind {
    let expected = (old != "nil").then(|| Expected::Value(cluster::to_bytes(old.as_bytes())));
    let new = (new != "nil").then_some(new.as_bytes());
    cluster::cas(key.as_bytes(), expected, new)
}

fn parse_op(text: &str) -> Result<OpKind, Box<dyn Error>> {
    let parts: Vec<&str> = text.split('/').collect();
    Ok(match parts[..] {
        ["put", key, value] => cluster::put(key.as_bytes(), value.as_bytes(), 0),
        ["append", key, value] => cluster::append(key.as_bytes(), value.as_bytes()),
        ["delete", key] => cluster::delete(key.as_bytes()),
        ["get", key] => cluster::get(key.as_bytes()),
        ["cas", key, old, new] => cas(key, old, new),
        _ => return Err(format!("invalid transaction operation: {text}").into()),
    })
}

fn primary_key(op: &OpKind) -> String {
    op.key().map(|key| String::from_utf8_lossy(key).into_owned()).unwrap_or_default()
}
