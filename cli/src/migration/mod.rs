//! `flotilla backup`, `flotilla restore` and `flotilla migration`.
//!
//! A backup is written by a job that is called a cloud migration. [`BackupCommand`] has the everyday work,
//! and [`MigrationCommand`] the job's record. In requests, the job id 0 selects the latest job, or for
//! `cancel` every unfinished job.

mod chain;
pub mod client;
mod cutover;
mod first_backup;
mod gc;
pub mod restore;
mod schedule;
mod show;
mod start;
mod store;
pub mod target;
mod thaw;
mod verify;
mod watch;

use anyhow::Result;
use clap::Subcommand;
use flotilla_proto::migration_v1::{
    CancelRequest, ForgetRequest, GetRequest, GetResponse, ListRequest, RetryRequest,
};
use serde_json::json;

use crate::GlobalArgs;
use crate::{exit, output};
use client::MigrationClient;

/// The subcommands of `flotilla backup`.
#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Back up the cluster to object storage or a shared directory
    Start(Box<start::StartArgs>),
    /// List current and past backups, or the times to which a continuous backup can be restored
    List {
        /// Location of a continuous backup, which is read without a cluster
        #[arg(value_parser = target::parse_url)]
        url: Option<String>,
        /// Credentials file with NAME=value lines and mode 0600 [default: the environment]
        #[arg(long, value_name = "FILE", requires = "url")]
        credentials_file: Option<std::path::PathBuf>,
    },
    /// Read every byte of a backup and verify it; needs no cluster. Exits with 1 if it is damaged
    Verify(verify::VerifyArgs),
    /// Show, set or remove the schedule by which the cluster backs itself up
    Schedule(Box<schedule::ScheduleArgs>),
    /// Cancel a backup
    Cancel {
        /// Migration id [default: the running migration]
        id: Option<u64>,
    },
    /// List or delete objects and uploads at a target that belong to no backup
    Gc(gc::GcArgs),
}

/// Runs a subcommand of `flotilla backup`.
pub async fn backup(global: &GlobalArgs, command: BackupCommand) -> Result<()> {
    let client = MigrationClient::new(global);
    match command {
        BackupCommand::Start(args) => start::run(global, &client, *args).await,
        BackupCommand::List { url: Some(url), credentials_file } => {
            chain::list(global, url, credentials_file).await
        }
        BackupCommand::List { url: None, .. } => list(global, &client).await,
        BackupCommand::Verify(args) => verify::run(global, args).await,
        BackupCommand::Schedule(args) => schedule::run(global, &client, *args).await,
        BackupCommand::Cancel { id } => cancel(global, &client, id.unwrap_or(0)).await,
        BackupCommand::Gc(args) => gc::run(global, &client, args).await,
    }
}

/// The subcommands of `flotilla migration`.
#[derive(Subcommand, Debug)]
pub enum MigrationCommand {
    /// Fence this cluster for good and open its standby, without losing a write; repeat it to resume
    Cutover(Box<cutover::CutoverArgs>),
    /// Show the status of a migration
    Status {
        /// Migration id [default: the latest]
        id: Option<u64>,
        /// Follow it until it has finished and cleaned up; exits with 1 unless it succeeded
        #[arg(long)]
        wait: bool,
    },
    /// Lift every freeze now, so that writes and config changes resume; cancels a migration that needs one
    Thaw,
    /// Retry a failed or cancelled migration as a new job
    Retry {
        /// Migration id [default: the latest]
        id: Option<u64>,
        /// Wait for the job to finish and show its progress
        #[arg(long)]
        wait: bool,
    },
    /// Remove a finished migration from the list
    Forget {
        /// Migration id
        id: u64,
        /// Remove it even if cleanup is pending. Nodes that are down delete their files when they return; use
        /// `backup gc` for the object store
        #[arg(long)]
        force: bool,
    },
    /// Serve presigned URLs for a bucket, so that clusters do not need its credentials
    Store(store::StoreArgs),
}

/// Runs a subcommand of `flotilla migration`.
pub async fn run(global: &GlobalArgs, command: MigrationCommand) -> Result<()> {
    let client = MigrationClient::new(global);
    match command {
        MigrationCommand::Status { id, wait: false } => status(global, &client, id.unwrap_or(0)).await,
        MigrationCommand::Status { id, wait: true } => watch::follow(global, &client, id.unwrap_or(0)).await,
        MigrationCommand::Cutover(args) => Box::pin(cutover::run(global, *args)).await,
        MigrationCommand::Thaw => thaw::run(global, &client).await,
        MigrationCommand::Retry { id, wait } => retry(global, &client, id.unwrap_or(0), wait).await,
        MigrationCommand::Forget { id, force } => forget(global, &client, ForgetRequest { id, force }).await,
        MigrationCommand::Store(args) => store::run(global, args).await,
    }
}

async fn get(client: &MigrationClient, id: u64) -> Result<GetResponse> {
    client.read(GetRequest { id, stale: false }).await
}

async fn status(global: &GlobalArgs, client: &MigrationClient, id: u64) -> Result<()> {
    let GetResponse { job, workers, .. } = get(client, id).await?;
    match job {
        Some(job) if global.json => output::json(&show::json(&job, &workers)),
        Some(job) => output::raw(&[show::text(&job, &workers).as_bytes()]),
        None if id > 0 => Err(exit::failure(format!("migration {id} not found"))),
        None if global.json => output::json(&json!(null)),
        None => output::line("no migrations; start one with `flotilla backup start s3://bucket/prefix`"),
    }
}

async fn cancel(global: &GlobalArgs, client: &MigrationClient, id: u64) -> Result<()> {
    let count = client.change("the cancellation", CancelRequest { id }).await?.count;
    match count {
        _ if global.json => output::json(&json!({ "cancelled": count })),
        0 => output::line("nothing to cancel; if a group is still frozen, run `flotilla migration thaw`"),
        1 => output::line("cancelled 1 migration"),
        count => output::line(format!("cancelled {count} migrations")),
    }
}

async fn retry(global: &GlobalArgs, client: &MigrationClient, id: u64, wait: bool) -> Result<()> {
    let request = RetryRequest { request_id: client.request_id(), id };
    let response = client.change("the retry of the migration", request).await?;
    start::report_started(global, client, &response, wait).await
}

async fn list(global: &GlobalArgs, client: &MigrationClient) -> Result<()> {
    let response = client.read(ListRequest::default()).await?;
    if global.json {
        let all: Vec<_> = response.jobs.iter().map(|job| show::json(job, &[])).collect();
        return output::json(&all.into());
    }
    output::raw(&[show::list(&response.jobs).as_bytes()])
}

async fn forget(global: &GlobalArgs, client: &MigrationClient, request: ForgetRequest) -> Result<()> {
    let id = request.id;
    client.change(&format!("the removal of migration {id}"), request).await?;
    if global.json {
        output::json(&json!({ "forgotten": id }))
    } else {
        output::line(format!("removed migration {id} from the list"))
    }
}
