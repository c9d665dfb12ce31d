//! `flotilla migration restore`: a dump comes back into a cluster that is empty.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_proto::restore_v1::{Progress as Step, RunRequest};
use serde_json::json;

use super::ask::Asker;
use crate::Common;
use crate::progress::Progress;
use crate::{exit, output, table};

/// How long a node may take to answer at all.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Arguments of `flotilla migration restore`.
#[derive(clap::Args, Debug)]
pub struct RestoreArgs {
    /// s3://bucket/prefix, or the http address of a migration store
    #[arg(required_unless_present = "abandon")]
    url: Option<String>,
    /// A file with the credentials, on every node; without it, their environment. The node that is asked reads for those that have none
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<String>,
    /// What the migration store calls the dump
    #[arg(long, value_name = "ID")]
    external_id: Option<String>,
    /// Give up the restore that is open: the cluster begins anew, empty
    #[arg(long, conflicts_with = "url")]
    abandon: bool,
}

/// How long to look for a node that goes on, after one broke off.
const GOING_ON: Duration = Duration::from_secs(60);
/// Between two looks.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What became of a restore at one node.
enum At {
    /// It came to an end, good or bad.
    Ended(Step),
    /// It began there, and the node broke off.
    BrokeOff(String),
    /// It did not begin there.
    Refused(String),
}

/// Restores, and says how far it is. When a node breaks off another one goes on where it was; after a failure the same
/// command does.
pub async fn run(common: &Common, asker: &Asker, args: RestoreArgs) -> Result<()> {
    let request = RunRequest {
        url: args.url.unwrap_or_default(),
        credentials_file: args.credentials_file.unwrap_or_default(),
        external_id: args.external_id.unwrap_or_default(),
        abandon: args.abandon,
    };
    let bar = Progress::steps();
    let step = drive(asker, &common.endpoints.0, &request, &bar).await?;
    drop(bar);
    ended(common, &request, &step)
}

/// Has these nodes restore, one after the other if one breaks off, until it came to an end, good or bad.
pub async fn drive(
    asker: &Asker,
    endpoints: &[String],
    request: &RunRequest,
    bar: &Progress,
) -> Result<Step> {
    let mut until = None;
    loop {
        let mut last = "no endpoint is known".to_owned();
        for address in endpoints {
            match at(asker, address, request.clone(), bar).await {
                At::Ended(step) => return Ok(step),
                At::BrokeOff(why) => {
                    bar.say(format!("{address} broke off: {why}; another node goes on"));
                    until = Some(Instant::now() + GOING_ON);
                    last = format!("{address} broke off: {why}; the same command goes on where it was");
                }
                At::Refused(why) => last = format!("{address}: {why}"),
            }
        }
        if until.is_none_or(|until| Instant::now() >= until) {
            return Err(exit::unreachable(last));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

async fn at(asker: &Asker, address: &str, request: RunRequest, bar: &Progress) -> At {
    let service = match asker.environment().network.connect(address, ConnectionClass::Client) {
        Ok(service) => service,
        Err(error) => return At::Refused(error.to_string()),
    };
    let mut grpc = RestoreServiceClient::new(service);
    let mut stream = match tokio::time::timeout(ANSWER_MAX, grpc.run(request)).await {
        Err(_) => return At::Refused(format!("no answer within {} s", ANSWER_MAX.as_secs())),
        Ok(Err(status)) => return At::Refused(status.message().to_owned()),
        Ok(Ok(opened)) => opened.into_inner(),
    };
    let mut last = Step::default();
    loop {
        match stream.message().await {
            Ok(Some(step)) => {
                // Where nobody looks on, a line for each phase is enough.
                if step.phase == last.phase {
                    bar.label(line(&step))
                } else {
                    bar.say(line(&step))
                }
                last = step;
            }
            Ok(None) if last.done || !last.failure.is_empty() => return At::Ended(last),
            Ok(None) => return At::BrokeOff("it stopped before the restore was done".to_owned()),
            Err(status) => return At::BrokeOff(status.message().to_owned()),
        }
    }
}

fn line(step: &Step) -> String {
    let (bytes, total) = (table::size(step.bytes), table::size(step.bytes_total));
    format!("{}  {}/{} files  {bytes}/{total}", step.phase, step.files, step.files_total)
}

fn ended(common: &Common, request: &RunRequest, last: &Step) -> Result<()> {
    if !last.failure.is_empty() {
        let again = if last.retryable { "; the same may help later" } else { "" };
        return Err(exit::no(format!("{} ({}, in {}{again})", last.failure, last.failure_code, last.phase)));
    }
    if common.json {
        return output::json(&json!({
            "done": true, "phase": last.phase, "files": last.files, "bytes": last.bytes, "keys": last.keys,
        }));
    }
    if request.abandon {
        return output::line("given up: the cluster is empty, and serves");
    }
    if last.phase == "done before" {
        return output::line("this dump was restored here before: nothing to do, the cluster serves");
    }
    output::line(format!("restored: {} keys from {} files; the cluster serves", last.keys, last.files))
}
