//! [`Source`]: the Redis to copy from, which is one server or all primaries of a Redis Cluster.
//!
//! A server answers `SCAN` with whatever it has, so a comparison with it proves nothing unless it has
//! everything. This module refuses the servers that may not.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_types::keys::DATABASES;
use flotilla_types::slot::SLOTS;
use flotilla_types::slot_of_key;
use redis::cmd;

use super::connection::{Access, parse};
use super::reader::{Reader, on};
use crate::exit;
use crate::table::format_ranges;

/// A primary pings its replicas every 10 s by default, but they call the link up for 60 s of silence.
const LINK_SILENCE_SECONDS_MAX: u64 = 15;

/// The fields of a section of `INFO`.
type Info = BTreeMap<String, String>;

/// The number of keys of each database.
pub type KeyCounts = BTreeMap<u8, KeyCount>;

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct KeyCount {
    pub keys: u64,
    /// How many of them have a TTL.
    pub expiring: u64,
}

pub struct Source {
    pub servers: Vec<Server>,
    /// The database that the URL names.
    only_database: Option<i64>,
    /// For a Redis Cluster, the index of the server of each slot.
    owners: Option<Vec<usize>>,
}

pub struct Server {
    pub reader: Reader,
    /// The databases to copy, as of the last [`Source::check`].
    pub databases: KeyCounts,
}

/// A line of `CLUSTER NODES`.
struct ClusterNode<'a> {
    /// `IP:PORT@BUS_PORT[,HOSTNAME]`.
    endpoint: &'a str,
    flags: Vec<&'a str>,
    /// Slots, ranges of slots, and in the node's own line `[SLOT->-ID]` for a migration.
    slots: Vec<&'a str>,
}

impl Source {
    /// Connects to the server at `address`, or to all primaries of its Redis Cluster, and checks them.
    pub async fn connect(access: &Access, address: &str) -> Result<Self> {
        let mut first = access.connect(address).await?;
        let server = first.info("server").await?;
        // Valkey has `server_mode` in place of `redis_mode`.
        let mode = server.get("redis_mode").or(server.get("server_mode")).map(String::as_str);
        let mut connections = Vec::new();
        match mode {
            Some("sentinel") => return Err(sentinel_error(address, &first.info("sentinel").await?)),
            Some("cluster") => {
                let nodes: String = first.query(cmd("CLUSTER").arg("NODES")).await?;
                for node in ClusterNode::parse_all(&nodes).filter(ClusterNode::may_have_keys) {
                    // A node may not know its own address.
                    let own = node.flags.contains(&"myself").then(|| address.to_owned());
                    let connected =
                        access.connect(&own.unwrap_or_else(|| node.address(access.uses_tls()))).await;
                    connections.push(connected.with_context(|| {
                        format!(
                            "{address} is part of a Redis Cluster, all of whose primaries must be reachable"
                        )
                    })?);
                }
            }
            _ => connections.push(first),
        }
        let owners = (mode == Some("cluster")).then(Vec::new);
        let mut source = Self { servers: Vec::new(), only_database: access.database, owners };
        for connection in connections {
            source
                .servers
                .push(Server { reader: Reader::new(connection).await?, databases: KeyCounts::new() });
        }
        source.check().await?;
        Ok(source)
    }

    /// Checks that the servers have all keys now, and counts them again.
    pub async fn check(&mut self) -> Result<()> {
        let mut claims = Vec::new();
        for Server { reader: Reader { connection, .. }, databases } in &mut self.servers {
            let mut state = connection.info("persistence").await?;
            state.extend(connection.info("replication").await?);
            if let Some(problem) = incompleteness(&state) {
                return Err(exit::failure(format!("{} {problem}", connection.address)));
            }
            *databases = key_counts(&connection.info("keyspace").await?, self.only_database)?;
            if self.owners.is_some() {
                let nodes: String = connection.query(cmd("CLUSTER").arg("NODES")).await?;
                claims.push(own_slots(&connection.address, &nodes)?);
            }
        }
        if let Some(owners) = &mut self.owners {
            *owners = slot_owners(&claims)?;
        }
        Ok(())
    }

    /// Returns the sums over all servers and databases.
    pub fn total(&self) -> KeyCount {
        let counts = || self.servers.iter().flat_map(|server| server.databases.values());
        let sum = |count: fn(&KeyCount) -> u64| counts().map(count).fold(0, u64::saturating_add);
        KeyCount { keys: sum(|it| it.keys), expiring: sum(|it| it.expiring) }
    }

    /// Returns the databases of the cluster that are to equal the source's, whether or not they have keys.
    pub fn covered_databases(&self) -> Vec<u8> {
        (0..DATABASES)
            .filter(|index| self.only_database.is_none_or(|only| only == i64::from(*index)))
            .collect()
    }

    /// Returns those of `keys` that `database` does not have.
    pub async fn absent(&mut self, database: u8, keys: Vec<Bytes>) -> Result<Vec<Bytes>> {
        let mut keys_of = vec![Vec::new(); self.servers.len()];
        for key in keys {
            let owner = self.owners.as_ref().map_or(0, |owners| owners[usize::from(slot_of_key(&key).get())]);
            keys_of[owner].push(key);
        }
        let mut absent = Vec::new();
        for (Server { reader, databases }, keys) in self.servers.iter_mut().zip(keys_of) {
            if keys.is_empty() || !databases.contains_key(&database) {
                absent.extend(keys);
                continue;
            }
            reader.select(database).await?;
            let replies =
                reader.connection.pipeline(keys.iter().map(|key| on("EXISTS", key)).collect()).await?;
            for (key, reply) in keys.into_iter().zip(replies) {
                absent.extend((parse::<u64>(reply)? == 0).then_some(key));
            }
        }
        Ok(absent)
    }
}

fn sentinel_error(address: &str, sentinel: &Info) -> anyhow::Error {
    let fields = sentinel.values().flat_map(|master| master.split(','));
    let primaries: Vec<_> = fields.filter_map(|field| field.strip_prefix("address=")).collect();
    let known = if primaries.is_empty() { String::new() } else { format!(" ({})", primaries.join(", ")) };
    exit::failure(format!(
        "{address} is a Sentinel, which has no keys; name the primary that it monitors{known}"
    ))
}

/// Returns why a server may lack keys, given its `INFO persistence` and `INFO replication`.
fn incompleteness(state: &Info) -> Option<String> {
    let field = |name: &str| state.get(name).map_or("", String::as_str);
    if field("loading") == "1" || field("async_loading") == "1" {
        return Some("is still loading its data; import when it has finished".to_owned());
    }
    if !matches!(field("role"), "slave" | "replica") {
        return None;
    }
    let silence_seconds = field("master_last_io_seconds_ago").parse().unwrap_or(0);
    let problem = if field("master_sync_in_progress") == "1" {
        "is still synchronizing with".to_owned()
    } else if field("master_link_status") == "down" {
        "has lost its link to".to_owned()
    } else if silence_seconds > LINK_SILENCE_SECONDS_MAX {
        format!("has heard nothing for {silence_seconds} s from")
    } else {
        return None;
    };
    Some(format!(
        "is a replica that {problem} its primary {}:{}, so it may lack keys; import from the primary, or if \
         that is lost for good, run REPLICAOF NO ONE on the replica",
        field("master_host"),
        field("master_port"),
    ))
}

impl<'a> ClusterNode<'a> {
    fn parse_all(nodes: &'a str) -> impl Iterator<Item = Self> {
        nodes.lines().filter_map(|line| {
            let mut words = line.split(' ');
            let endpoint = words.nth(1)?;
            let flags = words.next()?.split(',').collect();
            Some(Self { endpoint, flags, slots: words.skip(5).collect() })
        })
    }

    /// A primary that has failed and was replaced stays in the list, without slots.
    fn may_have_keys(&self) -> bool {
        let is_up = !self.flags.iter().any(|flag| ["fail", "fail?", "noaddr", "handshake"].contains(flag));
        self.flags.contains(&"master") && (is_up || !self.slots.is_empty())
    }

    /// Returns `host:port`. Certificates name the hostname, if the node has one.
    fn address(&self, uses_tls: bool) -> String {
        let (address, rest) = self.endpoint.split_once('@').unwrap_or((self.endpoint, ""));
        let (ip, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let hostname = rest.split(',').nth(1).filter(|name| uses_tls && !name.is_empty());
        format!("{}:{port}", hostname.unwrap_or(ip))
    }
}

/// Returns the slots that the node at `address` has by its own account, `nodes`.
fn own_slots(address: &str, nodes: &str) -> Result<Vec<RangeInclusive<usize>>> {
    let own = ClusterNode::parse_all(nodes).find(|node| node.flags.contains(&"myself"));
    let invalid = || format!("the reply of {address} to CLUSTER NODES is malformed");
    let parse_range = |slots: &str| {
        if let Some((slot, _)) = slots.strip_prefix('[').and_then(|slots| slots.split_once('-')) {
            return Err(exit::failure(format!(
                "slot {slot} of the Redis Cluster is migrating at {address}; import when the resharding has \
                 ended, or end it with `redis-cli --cluster fix`"
            )));
        }
        let (first, last) = slots.split_once('-').unwrap_or((slots, slots));
        Ok(first.parse::<usize>().with_context(invalid)?..=last.parse::<usize>().with_context(invalid)?)
    };
    own.with_context(invalid)?.slots.into_iter().map(parse_range).collect()
}

/// Returns the index of the one claim that covers each slot.
fn slot_owners(claims: &[Vec<RangeInclusive<usize>>]) -> Result<Vec<usize>> {
    let mut owners = vec![Vec::new(); SLOTS as usize];
    for (index, ranges) in claims.iter().enumerate() {
        for range in ranges {
            let slots = owners.get_mut(range.clone()).context("CLUSTER NODES names an invalid slot")?;
            slots.iter_mut().for_each(|claimants| claimants.push(index));
        }
    }
    let wrong: Vec<u32> = (0..SLOTS).filter(|slot| owners[*slot as usize].len() != 1).collect();
    if !wrong.is_empty() {
        return Err(exit::failure(format!(
            "these slots of the Redis Cluster have no primary, or several: {:.200}; repair it with \
             `redis-cli --cluster fix`, or wait for its failover or resharding to end",
            format_ranges(&wrong)
        )));
    }
    Ok(owners.concat())
}

/// Parses `INFO keyspace`, and refuses what Flotilla cannot hold.
fn key_counts(keyspace: &Info, only_database: Option<i64>) -> Result<KeyCounts> {
    // A proxy may list no database. Only a scan shows that it is empty.
    let first = u8::try_from(only_database.unwrap_or(0)).ok().filter(|index| *index < DATABASES);
    let mut counts: KeyCounts = first.map(|database| (database, KeyCount::default())).into_iter().collect();
    for (name, numbers) in keyspace {
        let index = name.strip_prefix("db").and_then(|index| index.parse::<i64>().ok());
        let Some(index) = index.filter(|index| only_database.is_none_or(|only| only == *index)) else {
            continue;
        };
        let number = |label: &str| {
            numbers.split(',').find_map(|it| it.strip_prefix(label)?.parse::<u64>().ok()).unwrap_or(0)
        };
        let Some(database) = u8::try_from(index).ok().filter(|index| *index < DATABASES) else {
            return Err(exit::failure(format!(
                "database {index} has keys, but Flotilla has only {DATABASES} databases; renumber it with \
                 SWAPDB, or end the URL with /DATABASE to import the others one by one"
            )));
        };
        if number("subexpiry=") > 0 || number("keys_with_volatile_items=") > 0 {
            return Err(exit::failure(format!(
                "database {index} has hash fields with a TTL, which Flotilla does not support; remove those \
                 TTLs with HPERSIST"
            )));
        }
        counts.insert(database, KeyCount { keys: number("keys="), expiring: number("expires=") });
    }
    Ok(counts)
}

/// Parses `text` as a reply to `INFO` and to `CLUSTER NODES`, and discards the results. For the fuzz targets.
pub fn parse_source_reply(text: &str) {
    let fields = text.lines().filter_map(|line| line.split_once(':'));
    let info: Info = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let _ = (sentinel_error("", &info), incompleteness(&info), key_counts(&info, None));
    ClusterNode::parse_all(text).filter(ClusterNode::may_have_keys).for_each(|node| drop(node.address(true)));
    let _ = own_slots("", text).and_then(|slots| slot_owners(&[slots]));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_lists_no_database_is_still_scanned() {
        for (named, scanned) in [(None, 0), (Some(7), 7)] {
            let expected = KeyCounts::from([(scanned, KeyCount::default())]);
            assert_eq!(key_counts(&Info::new(), named).unwrap(), expected);
        }
    }

    #[test]
    fn server_that_loads_or_has_no_recent_word_from_its_primary_is_incomplete() {
        let problem = |fields: &str| {
            let fields = fields.split(' ').filter_map(|field| field.split_once(':'));
            incompleteness(&fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
        };
        assert_eq!(problem("role:master loading:0"), None);
        assert_eq!(problem("role:slave master_link_status:up master_last_io_seconds_ago:10"), None);
        for (fields, text) in [
            ("role:master loading:1", "loading"),
            ("role:slave async_loading:1", "loading"),
            ("role:slave master_link_status:down master_sync_in_progress:1", "synchronizing"),
            ("role:slave master_link_status:up master_last_io_seconds_ago:40", "nothing for 40 s"),
        ] {
            assert!(problem(fields).unwrap().contains(text), "{fields}");
        }
    }

    #[test]
    fn only_primaries_that_may_have_keys_are_contacted() {
        let nodes = "a 10.0.0.1:7000@17000,one.example.com master - 0 0 1 connected 0-99 101\n\
                     b ::1:7001@17001 master,fail - 0 0 2 disconnected 100\n\
                     c 10.0.0.3:7002@17002 master,fail - 0 0 3 disconnected\n\
                     d 10.0.0.4:7003@17003 myself,slave a 0 0 1 connected\n";
        let addresses = |uses_tls| -> Vec<_> {
            ClusterNode::parse_all(nodes)
                .filter(ClusterNode::may_have_keys)
                .map(|it| it.address(uses_tls))
                .collect()
        };
        assert_eq!(addresses(false), ["10.0.0.1:7000", "::1:7001"]);
        assert_eq!(addresses(true), ["one.example.com:7000", "::1:7001"]);
    }

    #[test]
    fn slot_with_two_primaries_is_refused() {
        let error = slot_owners(&[vec![0..=100, 200..=16_383], vec![100..=100, 101..=199]]).unwrap_err();
        assert!(error.to_string().contains("several: 100;"), "{error}");
    }
}
