//! The requests of the replicas and of the gateway.

use std::fmt;

use flotilla_redis::RedisMetrics;
use flotilla_server::metrics::{Operation, Outcome, RequestMetrics};

use super::Sources;
use super::page::{Page, label};

/// Every possible series exists from the start, because `rate()` does not see a counter's first increment.
pub fn encode(page: &mut Page<'_>, sources: &Sources) -> fmt::Result {
    encode_replicas(page, &sources.context.request_metrics)?;
    encode_gateway(page, sources)?;
    sources.redis.as_ref().map_or(Ok(()), |redis| encode_redis(page, redis))
}

fn encode_replicas(page: &mut Page<'_>, requests: &RequestMetrics) -> fmt::Result {
    let operations = || {
        Operation::ALL
            .into_iter()
            .filter(|operation| !matches!(operation, Operation::Lock | Operation::Watch))
    };
    page.counters(
        "flotilla_requests_total",
        "Requests that this node's replicas have answered. Each attempt of a retried request counts.",
        operations().flat_map(|operation| {
            Outcome::ALL.into_iter().filter(|outcome| *outcome != Outcome::Cancelled).map(move |outcome| {
                let labels = [("operation", operation.name().into()), ("outcome", outcome.name().into())];
                (labels, requests.count(operation, outcome))
            })
        }),
    )?;
    page.histograms(
        "flotilla_request_duration_seconds",
        "Time that this node's replicas took to answer a request, without redirects.",
        operations().map(|operation| (label("operation", operation.name()), requests.durations(operation))),
    )
}

fn encode_redis(page: &mut Page<'_>, redis: &RedisMetrics) -> fmt::Result {
    page.gauge(
        "flotilla_redis_blocked_clients",
        "Redis clients that wait in a blocking command.",
        redis.blocked_clients(),
    )?;
    page.counter(
        "flotilla_redis_dropped_messages_total",
        "Pub/sub messages that this node could not send to a node, once for each such node.",
        redis.dropped_messages(),
    )?;
    page.counter(
        "flotilla_redis_disconnected_subscribers_total",
        "Subscribers that this node has disconnected because they would have missed a message.",
        redis.disconnected_subscribers(),
    )?;
    page.counters(
        "flotilla_redis_steps_total",
        "Loads, conflicts, reruns and forwards that Redis requests have needed on this node.",
        redis.steps().map(|(step, count)| (label("step", step), count)),
    )?;
    page.gauge("flotilla_redis_connections", "Open connections of Redis clients.", redis.connections())?;
    page.counters(
        "flotilla_redis_commands_total",
        "Commands that Redis clients have sent.",
        redis.commands().map(|(command, count)| (label("command", command), count)),
    )
}

fn encode_gateway(page: &mut Page<'_>, Sources { gateway, redis, etcd, .. }: &Sources) -> fmt::Result {
    let is_http = |operation| operation != Operation::CompareAndSet;
    let grpc = Operation::ALL.map(|operation| ("grpc", operation, &*gateway.grpc));
    let http = Operation::ALL.map(|operation| ("http", operation, &*gateway.http));
    let http = http.into_iter().filter(|(_, operation, _)| is_http(*operation));
    let redis = Operation::ALL.into_iter().filter_map(|operation| {
        Some(("redis", operation, redis.as_ref().filter(|redis| redis.has_operation(operation))?.requests()))
    });
    let is_etcd = |operation: &Operation| {
        !matches!(operation, Operation::Append | Operation::CompareAndSet | Operation::Increment)
    };
    let etcd =
        Operation::ALL.into_iter().filter(is_etcd).filter_map(|it| Some(("etcd", it, etcd.as_deref()?)));
    let all: Vec<_> = grpc.into_iter().chain(http).chain(redis).chain(etcd).collect();
    page.counters(
        "flotilla_gateway_requests_total",
        "Requests of the gateway's users.",
        all.iter().flat_map(|&(protocol, operation, requests)| {
            Outcome::ALL.into_iter().filter(|outcome| *outcome != Outcome::Redirected).map(move |outcome| {
                let labels = [
                    ("protocol", protocol.into()),
                    ("operation", operation.name().into()),
                    ("outcome", outcome.name().into()),
                ];
                (labels, requests.count(operation, outcome))
            })
        }),
    )?;
    page.histograms(
        "flotilla_gateway_request_duration_seconds",
        "Time that the gateway took to answer a request, including its retries.",
        // A lock request lasts as long as it asks to wait.
        all.iter().filter(|(_, operation, _)| *operation != Operation::Lock).map(
            |&(protocol, operation, requests)| {
                let labels = [("protocol", protocol.into()), ("operation", operation.name().into())];
                (labels, requests.durations(operation))
            },
        ),
    )
}
