//! `flotilla ctl rebalance`: fetches a plan from the controller, prints it, and executes it in batches.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_client::Client;
use flotilla_proto::ctrl_v1::settings::MOVES_MAX_DEFAULT;
use flotilla_proto::ctrl_v1::{GroupLoad, LoadSpread, Move, PlanRebalanceResponse, PlannedMove};
use serde_json::{Value, json};

use super::settle;
use crate::GlobalArgs;
use crate::table::{self, format_bytes, table};
use crate::{duration, exit, output};

/// The least time to wait for a plan. It covers several of the groups' load reports.
const PLAN_WAIT_MIN: Duration = Duration::from_secs(30);
const PLAN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Arguments of `flotilla ctl rebalance`.
#[derive(clap::Args, Clone, Debug)]
pub struct RebalanceArgs {
    /// Print the plan without moving any shard
    #[arg(long)]
    dry_run: bool,
    /// Exit with 3 if a batch takes longer than this; its moves continue [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait_timeout: Option<Duration>,
}

/// Runs `flotilla ctl rebalance`.
pub async fn run(global: &GlobalArgs, client: &Client, args: RebalanceArgs) -> Result<()> {
    let plan = wait_for_plan(global, client).await?;
    if args.dry_run || plan.moves.is_empty() {
        return print_plan(global, &plan, 0);
    }
    if !global.json {
        output::raw(&[format_plan(&plan)?.as_bytes()])?;
    }
    let settings = client.admin().registry().await?.settings.unwrap_or_default();
    let batch_size = settings.moves_max.unwrap_or(MOVES_MAX_DEFAULT).max(1);
    let mut base = plan.config;
    let mut moved = 0;
    for batch in plan.moves.chunks(usize::try_from(batch_size)?) {
        let moves = batch
            .iter()
            .map(|planned| Move { shard: planned.shard, gid: planned.to, release: false })
            .collect();
        let committed = client.admin().move_many(base, moves).await.map_err(|error| {
            let remaining = plan.moves.len() - moved;
            let total = plan.moves.len();
            exit::failure(format!("stopped with {remaining} of {total} moves left: {error}"))
        })?;
        base = committed.config;
        settle::wait_until_settled(global, base, &[], args.wait_timeout).await?;
        moved += batch.len();
        if !global.json {
            output::line(format_args!(
                "{moved} of {} shards moved, config {base} is settled",
                plan.moves.len()
            ))?;
        }
    }
    if global.json { print_plan(global, &plan, moved) } else { Ok(()) }
}

/// Asks for a plan until there is one. The controller has none while shards move, or until every group has
/// reported the load of its shards.
async fn wait_for_plan(global: &GlobalArgs, client: &Client) -> Result<PlanRebalanceResponse> {
    let started = Instant::now();
    let mut plan = client.admin().plan_rebalance(0).await?;
    if !plan.refusal.is_empty() && !global.json {
        output::stderr_line("waiting until no shard moves and every group has reported its load");
    }
    while !plan.refusal.is_empty() {
        if started.elapsed() >= global.timeout.max(PLAN_WAIT_MIN) {
            return Err(exit::failure(format!("cannot plan a rebalance: {}", plan.refusal)));
        }
        tokio::time::sleep(PLAN_POLL_INTERVAL).await;
        plan = client.admin().plan_rebalance(0).await?;
    }
    Ok(plan)
}

fn print_plan(global: &GlobalArgs, plan: &PlanRebalanceResponse, moved: usize) -> Result<()> {
    if global.json {
        output::json(&plan_json(plan, moved)?)
    } else {
        output::raw(&[format_plan(plan)?.as_bytes()])
    }
}

/// Returns the range of the groups' loads before and after the plan.
fn spreads(plan: &PlanRebalanceResponse) -> Result<(LoadSpread, LoadSpread)> {
    plan.before.zip(plan.after).context("the controller's plan does not include the group loads")
}

fn plan_json(plan: &PlanRebalanceResponse, moved: usize) -> Result<Value> {
    let (before, after) = spreads(plan)?;
    let spread = |spread: LoadSpread| {
        let heaviest = spread.heaviest as f64 / 1000.0;
        let lightest = spread.lightest as f64 / 1000.0;
        json!({ "heaviest": heaviest, "lightest": lightest })
    };
    let move_json = |planned: &PlannedMove| {
        let PlannedMove { shard, from, to, bytes } = planned;
        json!({ "shard": shard, "from": from, "to": to, "bytes": bytes })
    };
    let group = |group: &GroupLoad| {
        let [ops, cost] = [group.milli_ops, group.milli_cost].map(|it| it as f64 / 1000.0);
        let GroupLoad { gid, shards, bytes, .. } = group;
        json!({ "gid": gid, "shards": shards, "bytes": bytes, "ops_per_s": ops, "cost_per_s": cost })
    };
    Ok(json!({
        "config": plan.config,
        "moves": plan.moves.iter().map(move_json).collect::<Vec<_>>(),
        "bytes": total_bytes(plan),
        "moved": moved,
        "before": spread(before),
        "after": spread(after),
        "groups": plan.groups.iter().map(group).collect::<Vec<_>>(),
    }))
}

fn total_bytes(plan: &PlanRebalanceResponse) -> u64 {
    plan.moves.iter().map(|planned| planned.bytes).sum()
}

fn format_plan(plan: &PlanRebalanceResponse) -> Result<String> {
    let mut groups = table([">group", ">shards", ">bytes", ">operations/s", ">cost/s"]);
    for group in &plan.groups {
        let [ops, cost] = [group.milli_ops, group.milli_cost].map(|it| format!("{:.1}", it as f64 / 1000.0));
        groups.add_row([
            group.gid.to_string(),
            group.shards.to_string(),
            format_bytes(group.bytes),
            ops,
            cost,
        ]);
    }
    let (before, after) = spreads(plan)?;
    let percent = |thousandths: u64| format!("{} %", thousandths / 10);
    let mut text = table::render(&groups);
    text += &format!(
        "\ncost and size relative to the average: heaviest group {}, lightest {}\n",
        percent(before.heaviest),
        percent(before.lightest)
    );
    if plan.moves.is_empty() {
        return Ok(text + "nothing to move\n");
    }
    let mut moves = table([">shard", ">from", ">to", ">bytes"]);
    for planned in &plan.moves {
        moves.add_row([
            planned.shard.to_string(),
            planned.from.to_string(),
            planned.to.to_string(),
            format_bytes(planned.bytes),
        ]);
    }
    text += &format!(
        "\n{}\n{} {}, {} to move",
        table::render(&moves),
        plan.moves.len(),
        flotilla_proto::format::agree(&plan.moves, "shard", "shards"),
        format_bytes(total_bytes(plan))
    );
    Ok(text
        + &format!(
            "; afterwards heaviest {}, lightest {}\n",
            percent(after.heaviest),
            percent(after.lightest)
        ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_output_shows_moves_and_resulting_balance() {
        let plan = PlanRebalanceResponse {
            config: 7,
            moves: vec![PlannedMove { shard: 3, from: 1, to: 2, bytes: 2048 }],
            before: Some(LoadSpread { heaviest: 1500, lightest: 500 }),
            after: Some(LoadSpread { heaviest: 1040, lightest: 960 }),
            groups: vec![GroupLoad { gid: 1, shards: 9, bytes: 10, milli_ops: 1500, milli_cost: 2000 }],
            ..PlanRebalanceResponse::default()
        };
        assert!(format_plan(&PlanRebalanceResponse { after: None, ..plan.clone() }).is_err());
        let text = format_plan(&plan).unwrap();
        for expected in
            ["heaviest group 150 %", "1 shard, 2.0 KiB to move", "afterwards heaviest 104 %, lightest 96 %"]
        {
            assert!(text.contains(expected), "{expected:?} is not in\n{text}");
        }
        assert_eq!(plan_json(&plan, 0).unwrap()["groups"][0]["ops_per_s"], 1.5);
        assert_eq!(plan_json(&plan, 0).unwrap()["bytes"], 2048);
    }
}
