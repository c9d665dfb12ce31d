//! The rows that run one operation on all keys. etcd backs up and restores with snapshots, and exports with
//! `etcdctl get`. Valkey imports with `valkey-cli --pipe`.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Result, ensure};

use super::data::{self, PREFIX, PREFIX_END};
use super::meter::{Meter, Sample};
use super::rows::{Job, Row};
use super::servers::{Kind, System};
use super::tools::run;
use super::{kv, resp};
use crate::bench::group_curve::allocated_bytes;
use crate::bench::target::Target;

/// The name of the backup that the row of restores reads.
const BACKUP: &str = "backup";

pub async fn load(system: &System<'_>, row: &Row, job: Job) -> Result<()> {
    if !matches!(job, Job::Import | Job::DeletePrefix) {
        kv::load(system, row).await?;
    }
    if job == Job::Restore { back_up(system, &system.files.join(BACKUP)).await } else { Ok(()) }
}

pub async fn measure(system: &mut System<'_>, row: &Row, job: Job) -> Result<Sample> {
    let megabytes = (row.keys * row.value_bytes) as f64 / 1e6;
    match job {
        Job::Import => import(system, row, megabytes).await,
        Job::Export | Job::Backup => {
            let dir = tempfile::tempdir_in(&system.files)?;
            let path = dir.path().join("copy");
            let meter = Meter::start(system).await?;
            if job == Job::Export {
                export(system, &path).await?
            } else {
                back_up(system, &path).await?
            }
            let sample = meter.stop(system, megabytes).await?;
            // Random letters have 4.7 bits each, and some values overlap.
            let bytes = allocated_bytes(dir.path());
            ensure!(bytes as f64 > megabytes * 1e6 / 8.0, "the copy has only {bytes} bytes");
            Ok(sample)
        }
        Job::Restore => {
            system.stop();
            system.delete_data()?;
            let backup = system.files.join(BACKUP);
            let meter;
            if system.kind == Kind::Etcd {
                meter = Meter::start(system).await?;
                system.restore_etcd(&backup).await?;
                system.start().await?;
            } else {
                system.start().await?;
                meter = Meter::start(system).await?;
                run(system.cli()?.arg("restore").arg(backup)).await?;
            }
            let sample = meter.stop(system, megabytes).await?;
            check_count(system, row.keys).await.map(|()| sample)
        }
        Job::DeletePrefix => {
            kv::load(system, row).await?;
            let mut store = system.open(Target::Gateway, 0, 1).await?;
            let meter = Meter::start(system).await?;
            let deleted = store.delete_prefix(PREFIX, PREFIX_END).await?;
            let sample = meter.stop(system, 1.0).await?;
            ensure!(deleted == row.keys as u64, "{deleted} keys were deleted instead of {}", row.keys);
            check_count(system, 0).await.map(|()| sample)
        }
        Job::Restart => {
            system.stop();
            let meter = Meter::start(system).await?;
            system.start().await?;
            let sample = meter.stop(system, 1.0).await?;
            check_count(system, row.keys).await.map(|()| sample)
        }
    }
}

async fn check_count(system: &System<'_>, expected: usize) -> Result<()> {
    kv::check_count(&mut system.open(Target::Gateway, 0, 1).await?, expected).await
}

/// The first round creates the keys, and the others overwrite them.
async fn import(system: &System<'_>, row: &Row, megabytes: f64) -> Result<Sample> {
    let is_valkey = system.kind == Kind::Valkey;
    let generation = data::new_generation();
    let mut text = Vec::new();
    for (key, value) in (0..row.keys).map(|index| data::entry(row, index, generation)) {
        if is_valkey {
            resp::encode(&mut text, &[b"SET".as_slice(), &key, &value]);
        } else {
            text.extend_from_slice(&[&key[..], b"\t", &value, b"\n"].concat());
        }
    }
    let path = system.files.join("import.tsv");
    fs::write(&path, text)?;
    let mut cli = system.cli()?;
    if is_valkey {
        cli.arg("--pipe").stdin(File::open(&path)?);
    } else {
        cli.arg("import").arg(&path);
    }
    let meter = Meter::start(system).await?;
    run(&mut cli).await?;
    let sample = meter.stop(system, megabytes).await?;
    let mut connection = resp::Connection::open(system, 0).await?;
    let (key, value) = data::entry(row, row.keys - 1, generation);
    ensure!(connection.command(&["DBSIZE"]).await? == row.keys.to_string(), "some keys are missing");
    ensure!(connection.command(&["GET", str::from_utf8(&key)?]).await? == value, "the last value is wrong");
    Ok(sample)
}

async fn export(system: &System<'_>, path: &Path) -> Result<()> {
    let mut cli = system.cli()?;
    if system.kind == Kind::Etcd {
        let status = cli.args(["get", "--prefix", "key:"]).stdout(File::create(path)?).status().await?;
        ensure!(status.success(), "etcdctl has failed: {status}");
    } else {
        run(cli.arg("export").arg(path)).await?;
    }
    Ok(())
}

async fn back_up(system: &System<'_>, path: &Path) -> Result<()> {
    let words: &[_] =
        if system.kind == Kind::Etcd { &["snapshot", "save"] } else { &["backup", "start", "--wait"] };
    run(system.cli()?.args(words).arg(path)).await.map(drop)
}
