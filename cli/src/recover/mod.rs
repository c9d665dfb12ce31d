//! `flotilla recover`: plans, applies and verifies a recovery from a lost quorum.

pub mod show;

use std::collections::BTreeSet;
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_node::recovery::{Operator, Plan, RecoveryError, recover_controller};
use flotilla_proto::ctrl_v1::{Recovery, RecoveryPhase, RefillSource};
use flotilla_types::Wire;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::progress::Progress;
use crate::{GlobalArgs, check, exit, output};

/// The first line of a plan file. The encoded plan follows it.
const PLAN_HEADER: &[u8] = b"flotilla recovery plan 1\n";
/// The size above which a file cannot be a plan.
const PLAN_BYTES_MAX: u64 = 64 << 20;
const PLAN_FILE_DEFAULT: &str = "recovery.plan";
/// The delay between two polls of a recovery's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const AFTER_HELP: &str = "\
Use this only if the data directories of most of a group's nodes are gone for good. If those nodes can be \
started again, do that instead: it loses nothing.

    flotilla recover plan --lost 2,3    show what survives and what may be lost; changes nothing
    flotilla recover apply              confirm the plan and carry it out
    flotilla recover verify             wait until the recovery is complete, then compare the replicas

Every step can be repeated. To save a survivor's data first, run `flotilla export --stale`.";

/// Arguments of `flotilla recover`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct RecoverArgs {
    #[command(subcommand)]
    pub command: RecoverCommand,
}

/// The steps of a recovery. Their doc comments are their help texts.
#[derive(clap::Subcommand, Debug)]
pub enum RecoverCommand {
    /// Ask the running nodes what survives, and write a plan. Changes nothing in the cluster
    Plan(PlanArgs),
    /// Confirm a plan and carry it out
    Apply(ApplyArgs),
    /// Wait until the recovery is complete, then check the cluster as `flotilla check` does
    ///
    /// --timeout limits the time without progress. Exits with 1 if the recovery is still waiting by then.
    Verify,
    /// End a recovery that is waiting for new nodes, and keep the groups at their current number of replicas
    Finish,
}

/// Arguments of `flotilla recover plan`.
#[derive(clap::Args, Debug)]
pub struct PlanArgs {
    /// Nodes whose data is gone for good. They are removed from the cluster [default: none]
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    lost: Vec<u64>,
    /// Backup from which to refill shards that have no complete copy [default: keep what is left of them]
    #[arg(long, value_name = "URL", value_parser = crate::migration::target::parse_url)]
    from: Option<String>,
    /// Name of a credentials file in the nodes' --backup-credentials-dir [default: each node's environment]
    #[arg(long, value_name = "NAME", requires = "from")]
    #[arg(value_parser = crate::migration::target::parse_credentials_name)]
    credentials: Option<String>,
    /// Id of the backup in the migration store [default: none]
    #[arg(long, value_name = "ID", requires = "from")]
    external_id: Option<String>,
    /// File to write the plan to. An earlier plan is replaced, but no other file is
    #[arg(long, value_name = "FILE", default_value = PLAN_FILE_DEFAULT)]
    plan: PathBuf,
}

/// Arguments of `flotilla recover apply`.
#[derive(clap::Args, Debug)]
pub struct ApplyArgs {
    /// File that `recover plan` wrote
    #[arg(long, value_name = "FILE", default_value = PLAN_FILE_DEFAULT)]
    plan: PathBuf,
    /// Data directory of the stopped node that the plan names. Needed only if the controller has no quorum
    /// [default: none]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// Runs `flotilla recover`.
pub async fn run(global: &GlobalArgs, command: RecoverCommand) -> Result<()> {
    let env = global.environment();
    let found = flotilla_client::discover(&global.endpoints.0, None, global.timeout, &env).await?;
    let operator = Operator::new(env, found.endpoints);
    match command {
        RecoverCommand::Plan(args) => Box::pin(plan(global, &operator, args)).await,
        RecoverCommand::Apply(args) => Box::pin(apply(global, &operator, args)).await,
        RecoverCommand::Verify => {
            let recovery = Box::pin(wait_for(global, &operator, RecoveryPhase::Done)).await?;
            print_recovery(global, &recovery)?;
            Box::pin(check::run(global)).await
        }
        RecoverCommand::Finish => {
            let id = Box::pin(operator.finish()).await.map_err(to_exit_error)?;
            match global.json {
                true => output::json(&json!({ "id": id, "phase": "done" })),
                false => {
                    output::line(format!("recovery {id} has ended; the groups keep the replicas they have"))
                }
            }
        }
    }
}

fn to_exit_error(error: RecoveryError) -> anyhow::Error {
    match error {
        RecoveryError::Refused(message) | RecoveryError::Unsettled(message) => exit::failure(message),
        RecoveryError::Unreachable(message) => exit::unreachable(message),
        RecoveryError::Denied(message) => exit::denied(message),
        RecoveryError::Node(error) => error.into(),
    }
}

async fn plan(global: &GlobalArgs, operator: &Operator, args: PlanArgs) -> Result<()> {
    let PlanArgs { lost, from, credentials, external_id, plan: path } = args;
    if path.symlink_metadata().is_ok() && read_plan(&path).is_err() {
        let message = format!("{} exists and is not a recovery plan; choose another --plan", path.display());
        return Err(exit::usage_error(message));
    }
    let credentials = credentials.unwrap_or_default();
    let external_id = external_id.unwrap_or_default();
    let refill = from.map(|url| RefillSource { url, credentials, external_id });
    let mut plan = operator.plan(&BTreeSet::from_iter(lost), refill).await.map_err(to_exit_error)?;
    plan.suspend_users();
    write_plan(&path, &plan).with_context(|| format!("cannot write the plan to {}", path.display()))?;
    if global.json {
        return output::json(&show::plan_json(&plan));
    }
    let flag = if path == Path::new(PLAN_FILE_DEFAULT) {
        String::new()
    } else {
        format!(" --plan {}", path.display())
    };
    let next = match plan.controller_survivor().map(|survivor| survivor.node) {
        Some(node) => {
            format!("Stop node {node}, then run on its host: flotilla recover apply{flag} --dir DATA_DIR")
        }
        None => format!("To carry it out, run: flotilla recover apply{flag}"),
    };
    let text = show::plan_text(&plan);
    output::line(format!("{text}\nNothing has changed yet. The plan is in {}.\n{next}", path.display()))
}

fn write_plan(path: &Path, plan: &Plan) -> Result<()> {
    let dir = output::dir_of(path);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    file.write_all(&[PLAN_HEADER, &plan.to_bytes()].concat())?;
    file.persist(path)?;
    Ok(())
}

fn read_plan(path: &Path) -> Result<Plan> {
    let invalid = |what: String| {
        exit::usage_error(format!(
            "cannot read the plan {}: {what}; run flotilla recover plan",
            path.display()
        ))
    };
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(PLAN_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| invalid(error.to_string()))?;
    let plan = bytes.strip_prefix(PLAN_HEADER).and_then(|body| Plan::decode_from(body.to_vec().into()).ok());
    // A truncated plan may still decode, but lacks its last fields.
    let is_complete = |plan: &Plan| PLAN_HEADER.len() + plan.bytes_len() == bytes.len();
    plan.filter(is_complete).ok_or_else(|| invalid("it is not a complete recovery plan".to_owned()))
}

async fn apply(global: &GlobalArgs, operator: &Operator, args: ApplyArgs) -> Result<()> {
    let plan = read_plan(&args.plan)?;
    let known =
        operator.inspect_cluster().await.map(|inspection| inspection.registry.recoveries).unwrap_or_default();
    let has_ended =
        |known: &&Recovery| known.plan == plan.recovery.plan && known.phase() > RecoveryPhase::Replicating;
    if let Some(Recovery { id, .. }) = known.iter().find(has_ended) {
        return Err(exit::failure(format!(
            "this plan was already carried out as recovery {id}, which has ended; if a quorum has been lost \
             since, run flotilla recover plan"
        )));
    }
    match (plan.controller_survivor().map(|survivor| survivor.node), &args.dir) {
        (Some(node), None) => {
            return Err(exit::usage_error(format!(
                "the controller has lost its quorum, so this plan is applied to a data directory: stop node \
                 {node}, and pass its data directory with --dir"
            )));
        }
        (None, Some(_)) => {
            return Err(exit::usage_error(
                "the controller has a quorum; keep the nodes running, and omit --dir",
            ));
        }
        _ => {}
    }
    if !args.yes {
        confirm(&plan)?;
    }
    operator.check_still_lost(&plan).await.map_err(to_exit_error)?;
    let Some((dir, survivor)) = args.dir.zip(plan.controller_survivor()) else {
        operator.begin(&plan, Instant::now() + global.timeout).await.map_err(to_exit_error)?;
        let recovery = Box::pin(wait_for(global, operator, RecoveryPhase::Replicating)).await?;
        return print_recovery(global, &recovery);
    };
    recover_controller(&dir, &plan).await.map_err(to_exit_error)?;
    let id = plan.recovery.id;
    let node = survivor.node;
    if global.json {
        return output::json(&json!({ "id": id, "start_node": node }));
    }
    output::line(format!(
        "Recovery {id} has begun: node {node} is now the controller's only voter.\nStart node {node} as usual. \
         It recovers the other groups; follow that with: flotilla recover verify"
    ))
}

fn confirm(plan: &Plan) -> Result<()> {
    output::stderr_line(show::plan_text(plan));
    if !std::io::stdin().is_terminal() {
        return Err(exit::usage_error(
            "a recovery can lose acknowledged writes; pass --yes to confirm this plan",
        ));
    }
    output::stderr_line("This cannot be undone. Type `recover` to continue:");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).context("cannot read the confirmation")?;
    if answer.trim() == "recover" { Ok(()) } else { Err(exit::failure("not confirmed; nothing has changed")) }
}

/// Waits until the latest recovery has reached `phase`. Fails after `--timeout` without any progress.
async fn wait_for(global: &GlobalArgs, operator: &Operator, phase: RecoveryPhase) -> Result<Recovery> {
    let progress = Progress::spinner();
    let mut last_state = None;
    let mut deadline = Instant::now();
    loop {
        let inspection = operator.inspect_cluster().await;
        // Data that is being copied counts as progress, as does any change of the registry.
        let state = inspection.as_ref().map_or((0, 0), |inspection| {
            let logs = inspection.nodes.values().flat_map(|node| &node.replicas);
            let is_refilling = inspection
                .registry
                .active_recovery()
                .is_some_and(|it| it.phase() == RecoveryPhase::Refilling);
            (
                inspection.registry.revision,
                logs.filter(|_| is_refilling).map(|log| log.last_index).sum::<u64>(),
            )
        });
        if last_state < Some(state) {
            last_state = Some(state);
            deadline = Instant::now() + global.timeout;
        }
        let error = match &inspection {
            Ok(inspection) => match (inspection.registry.recoveries.last(), inspection.controller_leader()) {
                (Some(recovery), Some(_)) if recovery.phase() >= phase => return Ok(recovery.clone()),
                (None, Some(_)) => return Err(exit::failure("this cluster has never been recovered")),
                (Some(recovery), Some(leader)) => {
                    progress.set_label(flotilla_proto::format::recovery_phase(recovery));
                    let reason =
                        if leader.waiting_for.is_empty() { "it is running" } else { &leader.waiting_for };
                    let summary = show::recovery_text(recovery);
                    exit::failure(format!("{summary}It continues in the background: {reason}"))
                }
                (_, None) => exit::unreachable("the controller has no quorum; see flotilla recover plan"),
            },
            Err(RecoveryError::Denied(message)) => return Err(exit::denied(message)),
            Err(error) => exit::unreachable(error.to_string()),
        };
        if Instant::now() >= deadline {
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn print_recovery(global: &GlobalArgs, recovery: &Recovery) -> Result<()> {
    match global.json {
        true => output::json(&show::recovery_json(recovery)),
        false => output::raw(&[show::recovery_text(recovery).as_bytes()]),
    }
}
