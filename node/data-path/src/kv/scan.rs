//! Converts between the messages of a scan and the query and the page of the state machine.

use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::{Code, Consistency, Reply, ScanOutput, ScanPage, ScanRequest, ScanResponse};
use flotilla_server::metrics::{Operation, Outcome};
use flotilla_shardkv::api::{LockMode, ScanQuery};
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::covering_prefix;
use flotilla_types::limits::{SCAN_ROWS_MAX, SHARDS_MAX};
use flotilla_types::{GroupId, ShardId};

use super::command_handler::CommandHandler;

/// The number of rows in a page if the request sets no limit.
const PAGE_ROWS_DEFAULT: usize = 1000;

/// Reads one page, for the `Scan` RPC or for a command stream.
pub(super) async fn serve_scan(handler: &CommandHandler, request: &ScanRequest) -> ScanResponse {
    let gid = GroupId(request.gid);
    let received_at = tokio::time::Instant::now();
    let response = match parse_scan(request) {
        Ok(scan) => {
            let page = handler.scan(gid, scan, request.consistency(), request.timeout_ms).await;
            let requested = Some(request.value_bytes_max as usize).filter(|bytes| *bytes != 0);
            let value_bytes_max = requested.unwrap_or(handler.value_bytes_max);
            page.map_or_else(refusal_response, |page| page_response(page, value_bytes_max))
        }
        Err(reply) => refusal_response(reply),
    };
    let outcome = response.refusal.as_ref().map_or(Outcome::Ok, Outcome::of_reply);
    handler.record(gid, Operation::Scan, outcome, received_at.elapsed());
    response
}

fn parse_scan(request: &ScanRequest) -> Result<ScanQuery, Reply> {
    let invalid = |message: String| Reply { gid: request.gid, ..Reply::refused(Code::Invalid, message) };
    let (mut start, end) = if request.prefix.is_empty() {
        (request.start.clone(), request.end.clone())
    } else if request.start.is_empty() && request.end.is_empty() {
        (request.prefix.clone(), prefix_end(&request.prefix).into())
    } else {
        return Err(invalid("a scan takes a prefix or a range, not both".to_owned()));
    };
    let validation = request.validation;
    let is_plain = request.key_set_prefixes.is_empty() && request.consistency() != Consistency::Stale;
    if validation.is_some() && (!is_plain || request.by_shard) {
        let message = "a scan that is stale, by shard or of key sets takes no validation: omit it";
        return Err(invalid(message.to_owned()));
    }
    let covering_prefix = covering_prefix(&start, &end);
    let mut by_shard_from = request.by_shard.then(|| start.clone());
    if !request.cursor.is_empty() {
        let cursor = ScanCursor::decode(&request.cursor).map_err(|error| invalid(error.to_string()))?;
        let from = by_shard_from.as_mut().unwrap_or(&mut start);
        *from = from.clone().max(cursor.key.into());
    }
    let shards = request.shards.len().max(8 * request.shard_bits.len());
    if shards > SHARDS_MAX as usize {
        return Err(invalid(format!(
            "the scan lists {shards} shards, but a cluster has at most {SHARDS_MAX}"
        )));
    }
    let limit = if request.limit == 0 { PAGE_ROWS_DEFAULT } else { request.limit as usize };
    let is_count = validation.is_some_and(|it| it.output() == ScanOutput::Count);
    Ok(ScanQuery {
        shards: request.all_shards(),
        start,
        end,
        // A count ignores the limit, and must not pass for a short scan.
        rows_max: if is_count { SCAN_ROWS_MAX } else { limit.min(SCAN_ROWS_MAX) },
        keys_only: request.keys_only,
        key_set_prefixes: request.key_set_prefixes.clone(),
        include_sealed: request.include_sealed && request.consistency() == Consistency::Stale,
        // `CommandHandler::scan` chooses the mode of each read.
        locks: LockMode::default(),
        validation,
        covering_prefix,
        by_shard_from,
    })
}

fn refusal_response(reply: Reply) -> ScanResponse {
    ScanResponse { refusal: Some(reply), ..ScanResponse::default() }
}

fn page_response(mut page: ScanPage, value_bytes_max: usize) -> ScanResponse {
    for row in page.rows.iter_mut().filter(|row| row.value.len() > value_bytes_max) {
        row.omitted_bytes = std::mem::take(&mut row.value).len() as u64;
    }
    let cursor = page.next.map(|key| ScanCursor { key: key.to_vec() }.encode());
    match cursor.transpose() {
        Ok(cursor) => ScanResponse {
            refusal: None,
            rows: page.rows,
            key_sets: page.key_sets,
            summary: page.summary,
            databases: page.databases,
            cursor: cursor.unwrap_or_default().into(),
            config: page.config,
            version: page.version,
            next_shard: page.next_shard.map(ShardId::get),
            omitted_shards: page.omitted_shards.into_iter().map(ShardId::get).collect(),
        },
        Err(error) => refusal_response(Reply::refused(Code::Invalid, error.to_string())),
    }
}
