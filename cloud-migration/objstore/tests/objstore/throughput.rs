//! Throughput measurements. They assert no thresholds, and the results depend on the host and its load.
//!
//! ```text
//! cargo test --release -p flotilla-objstore throughput -- --ignored --nocapture --test-threads 1
//! ```

use std::time::{Duration, Instant};

use crate::support::seaweed::Seaweed;
use crate::support::{BUCKET, MIB, open_bucket, random_bytes, recorder};
use flotilla_dump::{
    Codec, Digest, DumpReader, DumpWriter, FORMAT, FileHeader, Position, RowKind, RowRef, ShardMetadata,
};
use flotilla_objstore::{RequestOptions, Target, UploadJob, UploadLimits, Uploader};
use tokio_util::sync::CancellationToken;

const RAW_BYTES: u64 = 512 << 20;

/// Returns this thread's CPU time in seconds, which excludes time spent waiting for a CPU.
fn thread_cpu_seconds() -> f64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    text.split_whitespace().next().unwrap().parse::<f64>().unwrap() / 1e9
}

/// Returns the peak resident set size of this process.
fn memory_peak_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}

fn header(codec: Codec) -> FileHeader {
    FileHeader {
        format: FORMAT,
        cluster: "c".repeat(32),
        migration: 1,
        gid: 1,
        shard: 0,
        shards: 64,
        config: 1,
        start: Position::START,
        end: None,
        codec,
        block_bytes: FileHeader::BLOCK_BYTES,
        facts: ShardMetadata::default(),
    }
}

/// Returns a 256-byte value that compresses to about half, like typical JSON or protobuf data.
fn value(number: u64, random: &[u8]) -> Vec<u8> {
    let at = number.wrapping_mul(7_919) as usize % (random.len() - 128);
    let mut value =
        format!("{{\"user\":{number:012},\"name\":\"Example User Name Jr\",\"note\":\"").into_bytes();
    value.extend(random[at..at + 100].iter().map(|byte| b' ' + byte % 90));
    value.resize(256, b'.');
    value
}

fn write(codec: Codec) -> (Vec<u8>, u64, f64) {
    let random = random_bytes(MIB);
    let values: Vec<Vec<u8>> = (0..50_000).map(|number| value(number, &random)).collect();
    let mut writer = DumpWriter::new(Vec::with_capacity(600 << 20), "speed.kvd", header(codec)).unwrap();
    let started = thread_cpu_seconds();
    let mut number = 0_u64;
    while writer.raw_bytes() < RAW_BYTES {
        let key = format!("user/{number:016}");
        let value = &values[number as usize % values.len()];
        let row =
            RowRef { kind: RowKind::Data, key: key.as_bytes(), version: number, expires_at_ms: 0, value };
        writer.push(row).unwrap();
        number += 1;
    }
    let (file, summary) = writer.finish().unwrap();
    (file, summary.raw_bytes, thread_cpu_seconds() - started)
}

#[test]
#[ignore = "benchmark; run it alone with --release"]
fn measure_dump_write_and_read_per_core() {
    for codec in [Codec::Zstd, Codec::None] {
        let (file, raw, write_seconds) = write(codec);
        let started = thread_cpu_seconds();
        let summary = DumpReader::new(&file[..], "speed.kvd").unwrap().verify().unwrap();
        let read = thread_cpu_seconds() - started;
        assert_eq!(summary.raw_bytes, raw);
        let (raw, stored) = (raw as f64 / MIB as f64, file.len() as f64 / MIB as f64);
        eprintln!(
            "{codec:?}: {raw:.0} MiB of rows stored in {stored:.0} MiB; per core: write {:.0} MiB/s, \
             read and verify {:.0} MiB/s",
            raw / write_seconds,
            raw / read
        );
    }
}

/// Times the baseline: parts are sent from memory to presigned URLs, four at a time, without checksums.
async fn time_baseline_upload(
    target: &Target,
    client: &reqwest::Client,
    content: &bytes::Bytes,
    part: usize,
) -> Duration {
    use futures::{StreamExt, TryStreamExt};
    let started = Instant::now();
    let parts = content.len().div_ceil(part);
    let upload = target.create_upload("plain", parts as u32).await.unwrap();
    let sends = (0..parts).map(|index| {
        let body = content.slice(index * part..content.len().min((index + 1) * part));
        let (client, upload) = (client.clone(), upload.clone());
        async move {
            let url = target.presign_part("plain", &upload, index as u32 + 1).await.unwrap();
            client.put(url).body(body).send().await?.error_for_status().map(drop)
        }
    });
    futures::stream::iter(sends).buffer_unordered(4).try_collect::<Vec<()>>().await.unwrap();
    let elapsed = started.elapsed();
    target.abort_upload("plain", &upload).await.unwrap();
    elapsed
}

/// Times the uploader on the same data as several concurrent files, including disk reads, hashing,
/// verification and completion.
async fn time_uploader(target: &Target, jobs: &[UploadJob], part: usize) -> Duration {
    let limits =
        UploadLimits { part_bytes: part as u64, multipart_bytes: part as u64, ..UploadLimits::default() };
    let uploader = Uploader::new(target.clone(), limits);
    let started = Instant::now();
    let cancel = CancellationToken::new();
    let sends = jobs.iter().map(|job| uploader.upload(job, recorder(), &cancel));
    futures::future::try_join_all(sends).await.unwrap();
    let elapsed = started.elapsed();
    for job in jobs {
        target.delete(&job.key).await.unwrap();
    }
    elapsed
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run it alone with --release"]
async fn measure_upload_against_baseline_client() {
    let Some(server) = Seaweed::start(BUCKET) else { return };
    let (part, mib) = (16 * MIB, 512);
    let dir = tempfile::tempdir().unwrap();
    let content = bytes::Bytes::from(random_bytes(mib * MIB));
    let jobs: Vec<UploadJob> = content
        .chunks(64 * MIB)
        .enumerate()
        .map(|(index, content)| {
            let path = dir.path().join(index.to_string());
            std::fs::write(&path, content).unwrap();
            let (length, blake3) = (content.len() as u64, Digest::of(content));
            UploadJob { key: format!("ours-{index}"), path, length, blake3, resume: None }
        })
        .collect();
    let target = open_bucket(&server.endpoint(), "speed", RequestOptions::default());
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let before = memory_peak_mib();
    for _ in 0..3 {
        let uploader_rate = mib as f64 / time_uploader(&target, &jobs, part).await.as_secs_f64();
        let peak = memory_peak_mib() - before;
        let baseline_rate =
            mib as f64 / time_baseline_upload(&target, &client, &content, part).await.as_secs_f64();
        let ratio = uploader_rate / baseline_rate;
        eprintln!(
            "uploader {uploader_rate:.0} MiB/s, baseline {baseline_rate:.0} MiB/s, ratio {ratio:.2}; \
             peak RSS grew by {peak} MiB"
        );
    }
}
