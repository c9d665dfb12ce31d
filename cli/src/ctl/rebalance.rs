//! Shards are moved so that groups weigh about the same: planned by the controller, shown, carried out a few at a time.

use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_client::Client;
use flotilla_proto::ctrl_v1::{GroupLoad, Move, PlanRebalanceResponse, PlannedMove, Spread};
use serde_json::{Value, json};

use super::settle;
use crate::Common;
use crate::table::{self, size, table};
use crate::{duration, exit, output};

/// What `ctl rebalance` takes.
#[derive(clap::Args, Clone, Debug)]
pub struct RebalanceArgs {
    /// Show what would be moved, and move nothing
    #[arg(long)]
    dry_run: bool,
    /// How much heavier than the average a group may be, in percent; without it, as the cluster's settings say
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u64).range(1..=1000))]
    tolerance: Option<u64>,
    /// Move so many shards at a time
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=1024))]
    at_a_time: u64,
    /// Give up waiting for a step after this (exit code 3); the step itself goes on
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait_timeout: Option<Duration>,
}

/// `ctl rebalance`.
pub async fn run(common: &Common, client: &Client, args: RebalanceArgs) -> Result<()> {
    let plan = client.admin().plan_rebalance(args.tolerance.unwrap_or(0)).await?;
    if !plan.refusal.is_empty() {
        return Err(exit::no(format!("no plan: {}", plan.refusal)));
    }
    if args.dry_run || plan.moves.is_empty() {
        return show(common, &plan, 0);
    }
    if !common.json {
        output::raw(&[text(&plan)?.as_bytes()])?;
    }
    let (mut base, mut moved) = (plan.config, 0);
    for step in plan.moves.chunks(usize::try_from(args.at_a_time)?) {
        let moves = step.iter().map(|one| Move { shard: one.shard, gid: one.to }).collect();
        let done = client.admin().move_many(base, moves).await.map_err(|error| {
            let (left, all) = (plan.moves.len() - moved, plan.moves.len());
            exit::no(format!("stopped with {left} of {all} moves left: {error}"))
        })?;
        base = done.config;
        settle::until_settled(common, base, &[], args.wait_timeout).await?;
        moved += step.len();
        if !common.json {
            output::line(format_args!(
                "{moved} of {} shards moved, config {base} is settled",
                plan.moves.len()
            ))?;
        }
    }
    if common.json { show(common, &plan, moved) } else { Ok(()) }
}

fn show(common: &Common, plan: &PlanRebalanceResponse, moved: usize) -> Result<()> {
    if common.json { output::json(&as_json(plan, moved)?) } else { output::raw(&[text(plan)?.as_bytes()]) }
}

/// The spread of the groups' weights before and after the plan.
fn spreads(plan: &PlanRebalanceResponse) -> Result<(Spread, Spread)> {
    plan.before.zip(plan.after).context("the controller's plan lacks the weights of the groups")
}

fn as_json(plan: &PlanRebalanceResponse, moved: usize) -> Result<Value> {
    let (before, after) = spreads(plan)?;
    let spread = |spread: Spread| json!({ "heaviest": spread.heaviest as f64 / 1000.0, "lightest": spread.lightest as f64 / 1000.0 });
    let one =
        |one: &PlannedMove| json!({ "shard": one.shard, "from": one.from, "to": one.to, "bytes": one.bytes });
    let group = |group: &GroupLoad| {
        let ops = group.milli_ops as f64 / 1000.0;
        json!({ "gid": group.gid, "shards": group.shards, "bytes": group.bytes, "ops_per_s": ops })
    };
    Ok(json!({
        "config": plan.config,
        "moves": plan.moves.iter().map(one).collect::<Vec<_>>(),
        "bytes": bytes(plan),
        "moved": moved,
        "before": spread(before),
        "after": spread(after),
        "groups": plan.groups.iter().map(group).collect::<Vec<_>>(),
    }))
}

fn bytes(plan: &PlanRebalanceResponse) -> u64 {
    plan.moves.iter().map(|one| one.bytes).sum()
}

fn text(plan: &PlanRebalanceResponse) -> Result<String> {
    let mut groups = table([">group", ">shards", ">bytes", ">operations/s"]);
    for group in &plan.groups {
        let ops = format!("{:.1}", group.milli_ops as f64 / 1000.0);
        groups.add_row([group.gid.to_string(), group.shards.to_string(), size(group.bytes), ops]);
    }
    let (before, after) = spreads(plan)?;
    let percent = |thousandths: u64| format!("{} %", thousandths / 10);
    let mut text = table::text(&groups);
    text += &format!(
        "\nweights, of the average: heaviest group {}, lightest {}\n",
        percent(before.heaviest),
        percent(before.lightest)
    );
    if plan.moves.is_empty() {
        return Ok(text + "nothing to move\n");
    }
    let mut moves = table([">shard", ">from", ">to", ">bytes"]);
    for one in &plan.moves {
        moves.add_row([one.shard.to_string(), one.from.to_string(), one.to.to_string(), size(one.bytes)]);
    }
    text += &format!("\n{}\n{} shards, {} to move", table::text(&moves), plan.moves.len(), size(bytes(plan)));
    Ok(text + &format!("; then heaviest {}, lightest {}\n", percent(after.heaviest), percent(after.lightest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_says_what_moves_and_what_for() {
        let plan = PlanRebalanceResponse {
            config: 7,
            moves: vec![PlannedMove { shard: 3, from: 1, to: 2, bytes: 2048 }],
            before: Some(Spread { heaviest: 1500, lightest: 500 }),
            after: Some(Spread { heaviest: 1040, lightest: 960 }),
            groups: vec![GroupLoad { gid: 1, shards: 9, bytes: 10, milli_ops: 1500 }],
            ..PlanRebalanceResponse::default()
        };
        assert!(text(&PlanRebalanceResponse { after: None, ..plan.clone() }).is_err());
        let text = text(&plan).unwrap();
        for words in
            ["heaviest group 150 %", "1 shards, 2.0 KiB to move", "then heaviest 104 %, lightest 96 %"]
        {
            assert!(text.contains(words), "{words:?} is not in\n{text}");
        }
        assert_eq!(as_json(&plan, 0).unwrap()["groups"][0]["ops_per_s"], 1.5);
        assert_eq!(as_json(&plan, 0).unwrap()["bytes"], 2048);
    }
}
