//! A whole migration, testbed by testbed, and a plain client that sends as many bytes to the same place right after it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use flotilla_bench::{Base, Sampler};
use flotilla_cli::store_error;
use flotilla_objstore::{Limits, PlainClient, RequestOptions, Target};
use flotilla_proto::migration_v1::{Record, State};
use serde::Serialize;

use super::testbed::{Testbed, seconds};

/// How often the record is looked at: seldom enough to cost the nodes nothing, often enough to tell their stages apart.
const LOOK_INTERVAL: Duration = Duration::from_millis(25);
/// Bytes in a MiB.
const MIB: f64 = (1 << 20) as f64;

/// One migration from begin to end.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Carried {
    /// Keys and values, in MiB.
    pub raw_mib: f64,
    /// What came of it, in MiB.
    pub files_mib: f64,
    /// How many files that was.
    pub files: u32,
    /// MiB of keys and values dumped in a second, by all nodes together.
    pub dump_mib_per_s: f64,
    /// How many cores all nodes used meanwhile.
    pub dump_cores: Option<f64>,
    /// MiB of keys and values for each second of a core.
    pub dump_mib_per_core_s: Option<f64>,
    /// MiB of files sent in a second, by all nodes together, until the dump was complete at the store.
    pub upload_mib_per_s: f64,
    /// How many cores all nodes used meanwhile.
    pub upload_cores: Option<f64>,
    /// MiB a second of a plain client: objects of the same lengths, as many requests at a time, parts of the same length.
    pub plain_mib_per_s: f64,
    /// The upload's speed by the plain client's.
    pub upload_ratio: f64,
    /// By how much the memory of any node grew at most, in MiB.
    pub memory_mib: Option<f64>,
}

/// What nodes had used when a state was first seen.
#[derive(Default)]
struct Seen {
    base: Option<Base>,
    dump: Option<Duration>,
    upload: Option<Duration>,
    end: Option<Duration>,
}

/// The name of a round's dump.
pub fn name(number: u32) -> String {
    format!("carry-{number}")
}

/// Carries everything once.
pub async fn measure(testbed: &Testbed<'_>, number: u32) -> Result<Carried> {
    testbed.rest().await;
    testbed.say("carrying");
    let mut seen = Seen { base: testbed.sampler.as_ref().map(Sampler::begin), ..Seen::default() };
    let id = testbed.start(&name(number), testbed.options()).await?;
    let is_over = |record: &Record| record.state() >= State::Done && !record.is_owed();
    let record = testbed.until_then(id, LOOK_INTERVAL, is_over, |record| seen.look(testbed, record)).await?;
    let memory = testbed.sampler.as_ref().zip(seen.base.as_ref()).map(|(sampler, base)| sampler.since(base));
    let plain = plain(testbed, &record, number).await?;
    let mut carried = Carried::of(&record, &seen, plain);
    carried.memory_mib = memory.map(|needed| needed.memory_mib());
    testbed.note(format_args!("{number}: {}", carried.words()));
    if number < testbed.args.rounds {
        testbed.remove(&name(number)).await?;
    }
    Ok(carried)
}

/// Seconds of a plain client for objects as long as the migration's.
async fn plain(testbed: &Testbed<'_>, record: &Record, number: u32) -> Result<f64> {
    testbed.say("sending as a plain client");
    let failed = |error| store_error(&error);
    let target = Target::open(&testbed.location(&name(number)), RequestOptions::default()).map_err(failed)?;
    let manifest = target.manifest().await.map_err(failed)?;
    let lengths: Vec<u64> = manifest.files.iter().map(|file| file.length).collect();
    let senders: BTreeSet<u64> = record.groups.iter().map(|group| group.node).collect();
    let args = testbed.args;
    let limits = Limits {
        multipart_bytes: args.multipart_bytes,
        part_bytes: args.part_bytes,
        parallel_parts: senders.len().max(1) * args.parallel_parts as usize,
        ..Limits::default()
    };
    let plain = format!("plain-{number}");
    let client = PlainClient::open(&testbed.location(&plain)).map_err(failed)?;
    let took = client.send("objects", &lengths, &limits).await.map_err(failed)?;
    testbed.remove(&plain).await?;
    Ok(took.as_secs_f64())
}

impl Seen {
    fn look(&mut self, testbed: &Testbed<'_>, record: &Record) {
        let Some((sampler, base)) = testbed.sampler.as_ref().zip(self.base.as_ref()) else { return };
        let now = || Some(sampler.since(base).cpu);
        let state = record.state();
        if state >= State::Dump && self.dump.is_none() {
            self.dump = now();
        }
        if state >= State::Upload && self.upload.is_none() {
            self.upload = now();
        }
        if state >= State::Done && self.end.is_none() {
            self.end = now();
        }
    }
}

impl Carried {
    fn of(record: &Record, seen: &Seen, plain_seconds: f64) -> Self {
        let totals = record.totals();
        let (raw, sent) = (totals.bytes_dumped as f64 / MIB, totals.bytes_files as f64 / MIB);
        let cores = |from: Option<Duration>, to: Option<Duration>, seconds: f64| {
            Some(to?.saturating_sub(from?).as_secs_f64() / seconds)
        };
        // A testbed of less than a millisecond has no speed.
        let dump = seconds(record, "dump", "upload").max(0.001);
        let upload = seconds(record, "upload", "done").max(0.001);
        let (dump_cores, upload_cores) =
            (cores(seen.dump, seen.upload, dump), cores(seen.upload, seen.end, upload));
        let plain_mib_per_s = sent / plain_seconds.max(0.001);
        Self {
            raw_mib: raw,
            files_mib: sent,
            files: totals.files,
            dump_mib_per_s: raw / dump,
            dump_cores,
            dump_mib_per_core_s: dump_cores.map(|cores| raw / dump / cores.max(0.001)),
            upload_mib_per_s: sent / upload,
            upload_cores,
            plain_mib_per_s,
            upload_ratio: sent / upload / plain_mib_per_s.max(f64::MIN_POSITIVE),
            memory_mib: None,
        }
    }

    /// In one line.
    pub fn words(&self) -> String {
        let some =
            |figure: Option<f64>, unit: &str| figure.map_or("?".to_owned(), |f| format!("{f:.0}{unit}"));
        format!(
            "dump {:.0} MiB/s ({} a core), upload {:.0} MiB/s, plain client {:.0} MiB/s, ratio {:.2}; {} more memory",
            self.dump_mib_per_s,
            some(self.dump_mib_per_core_s, " MiB/s"),
            self.upload_mib_per_s,
            self.plain_mib_per_s,
            self.upload_ratio,
            some(self.memory_mib, " MiB")
        )
    }
}
