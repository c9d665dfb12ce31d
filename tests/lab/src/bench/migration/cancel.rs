//! How long a cancellation takes, at several moments.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_bench::Gaps;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::{Options, Record, State};
use serde::Serialize;

use super::testbed::{Testbed, at};

/// About how long dump and upload are made to last at least, so that they are met.
const STAGE_SECONDS: u64 = 3;
/// How long writers may take to be acknowledged again.
const WRITABLE_MAX: Duration = Duration::from_secs(60);

/// One migration that was called off.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Cancelled {
    /// In which state.
    pub state: String,
    /// Until the command was answered.
    pub answered_ms: f64,
    /// Until every writer was acknowledged again.
    pub writable_ms: f64,
    /// Until everything was undone: files on the nodes, uploads and objects at the store.
    pub tidied_ms: f64,
}

/// Calls off three migrations, each of which keeps the cluster read-only until its end.
pub async fn measure(testbed: &Testbed<'_>, gaps: &Gaps, number: u32) -> Result<Vec<Cancelled>> {
    let mut found = Vec::new();
    for moment in [State::Setup, State::Dump, State::Upload] {
        let cancelled = one(testbed, gaps, &format!("cancel-{number}-{moment}"), moment).await?;
        testbed.note(format_args!(
            "called off in {}: answered after {:.0} ms, writers were acknowledged after {:.0} ms, tidied up after {:.0} ms",
            cancelled.state, cancelled.answered_ms, cancelled.writable_ms, cancelled.tidied_ms
        ));
        found.push(cancelled);
    }
    Ok(found)
}

async fn one(testbed: &Testbed<'_>, gaps: &Gaps, name: &str, moment: State) -> Result<Cancelled> {
    let rate = testbed.args.bytes / testbed.nodes.len().max(1) as u64 / STAGE_SECONDS;
    let options = Options {
        freeze_until: FreezeUntil::Done.into(),
        dump_bytes_per_second: if moment == State::Dump { rate.max(1) } else { 0 },
        // What is sent has shrunk to half.
        upload_bytes_per_second: if moment == State::Upload { (rate / 2).max(1) } else { 0 },
        ..testbed.options()
    };
    let id = testbed.start(name, options).await?;
    testbed.until(id, |record| is_met(record, moment)).await?;
    let began = Instant::now();
    let ms = || began.elapsed().as_secs_f64() * 1e3;
    testbed.cancel(id).await?;
    let answered_ms = ms();
    let writing = async {
        let all = gaps.all_acknowledged(WRITABLE_MAX).await;
        all.then(ms).context("not every writer was acknowledged within a minute of the cancellation")
    };
    let tidying = async {
        let record = testbed.over(id).await?;
        anyhow::Ok((record, ms()))
    };
    let (writable_ms, (record, tidied_ms)) = tokio::try_join!(writing, tidying)?;
    Ok(Cancelled { state: state_of(&record), answered_ms, writable_ms, tidied_ms })
}

/// In the middle of it, as far as a record shows that.
fn is_met(record: &Record, moment: State) -> bool {
    let frozen = record.groups.iter().any(|group| group.ack.is_some());
    match moment {
        _ if record.state() > moment => true,
        State::Setup => frozen,
        _ => record.state() == moment,
    }
}

/// The state that it was called off in.
fn state_of(record: &Record) -> String {
    if record.state() != State::Cancelled {
        return format!("{}: too late", record.state());
    }
    let states = [State::Upload, State::Dump, State::Setup];
    let last = states.into_iter().find(|state| at(record, &state.to_string()) > 0);
    last.unwrap_or(State::Init).to_string()
}
