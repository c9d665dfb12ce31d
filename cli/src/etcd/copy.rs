//! `flotilla etcd copy`: copies any etcd API into a keyspace, while the source is in use.
//!
//! 1. **List.** The keyspace starts at the source's revision, and a watch brings every later change. Each
//!    page of keys is read at the source's current revision, and imported once the watch has brought the
//!    keyspace to the same one. So the source need not keep an old revision, however long the listing takes.
//! 2. **Follow.** The watch goes on until the operator has stopped the source's writers.
//! 3. **Compare.** All pages are read again in the same way, from both sides. The source may now change only
//!    by the expiry of leases, which the watch still brings. Any other change ends this step.
//! 4. **Open.** The leases are copied and compared. The keyspace opens if the source's revision has not
//!    moved since.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_admin::keyspaces::Keyspaces;
use flotilla_etcd_messages::DEFAULT_QUOTA_BYTES;
use flotilla_etcd_messages::keyspace::Keyspace;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::rpc::StatusResponse;
use flotilla_proto::format;
use rustix::io::ioctl_fionread;
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::connection::{Connector, SourceArgs};
use super::source::{Page, Source};
use super::target::{Target, ttl_by_id};
use super::watch::{Compacted, Watch};
use super::{confirm_deletion, parse_new_name, parse_quota, to_json};
use crate::progress::Progress;
use crate::{GlobalArgs, connect, exit, output};

const AFTER_HELP: &str = "\
The command copies all keys and then follows the source's changes. Stop the source's clients, and then type \
`finish` or send SIGUSR1. The command compares all keys, values, revisions, versions and leases, and opens \
the keyspace only if they are equal. Until then, the keyspace refuses its clients. Each lease starts again \
with its full TTL. The history from before the copy, and the source's users, are not copied.

The source is only read. An interrupted copy can be run again. Only --replace overwrites a keyspace that \
has been written. It deletes the old data when the copy starts, after checking that the source has keys.

Examples:
  # Bring in a running etcd.
  flotilla etcd copy https://10.0.0.7:2379 prod --from-ca-cert ca.crt --from-cert etcd.crt --from-key etcd.key

  # Move a tenant from another cluster, after its clients have stopped.
  flotilla etcd copy old-1:7501,old-2:7501 shop --from-keyspace shop --yes

  # Return a tenant to the state that a restored cluster has, while its clients run.
  flotilla etcd copy restored-1:7501 shop --from-keyspace shop --replace --yes";

/// The least time for which each side is retried, so that an election or a restart does not end a long copy.
const RETRY_TIME_MIN: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a copy starts, if the source compacts changes before its watch has delivered them.
const STARTS_MAX: u32 = 3;

/// Arguments of `flotilla etcd copy`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct CopyArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// The keyspace to fill. If it exists, it must never have been written, unless you pass --replace
    #[arg(value_parser = parse_new_name)]
    name: String,
    /// The keyspace's quota [default: its present one, the source's or 8GiB, but at least twice the source's
    /// size]
    #[arg(long, value_name = "SIZE", value_parser = parse_quota)]
    quota: Option<u64>,
    /// Finish without asking, because the source's clients have already stopped. This also confirms --replace
    #[arg(long)]
    yes: bool,
    /// Delete the keyspace's present data. Its clients may keep running: they are refused during the copy,
    /// and then list again, because the revision is raised above any that they have seen
    #[arg(long)]
    replace: bool,
}

/// A client has written to the source after the operator asked to finish.
#[derive(Debug, thiserror::Error)]
#[error("the source is still being written: key '{key}' has changed at revision {revision}")]
struct StillWritten {
    key: String,
    revision: i64,
}

/// The operator's requests to finish, or `None` with `--yes`.
type Requests = Option<mpsc::Receiver<()>>;

struct Copy {
    source: Source,
    watch: Watch,
    target: Target,
    /// The first write that the watch has brought, other than the deletion of a key with a lease.
    first_write: Option<StillWritten>,
}

/// Runs `flotilla etcd copy`.
pub async fn run(global: &GlobalArgs, args: &CopyArgs) -> Result<()> {
    let name = &args.name;
    let started = Instant::now();
    let connector = Connector::new(&args.source, global.timeout)?;
    let (sender, mut requests) = (!args.yes).then(listen_for_signals).transpose()?.unzip();
    let client = connect::for_admin_operations(global).await?;
    let existing = Keyspaces::of(&client).describe(name).await?;
    let retry_time = global.timeout.max(RETRY_TIME_MIN);
    let keyspaces = Keyspaces::of(&client).with_timeout(retry_time);
    let mut source = Source::connect(connector, retry_time).await?;
    let status = source.status().await?;
    Box::pin(check_source(args, &mut source, &status, &keyspaces, existing.as_ref())).await?;
    let replaced = existing.as_ref().filter(|_| args.replace);
    if let Some(keyspace) = replaced.filter(|_| !args.yes) {
        confirm_deletion(keyspace)?;
    }
    let mut replaces = replaced.map(|keyspace| keyspace.id);
    if let Some(sender) = sender {
        tokio::spawn(read_requests(sender));
    }
    let quotas = [existing.map_or(0, |it| it.quota_bytes), status.db_size_quota.max(0).unsigned_abs()];
    let quota = quotas.into_iter().find(|quota| *quota > 0).unwrap_or(DEFAULT_QUOTA_BYTES);
    let quota = args.quota.unwrap_or(quota.max(status.db_size_in_use.max(0).unsigned_abs() * 2));

    let mut starts = 0;
    let (copy, revision) = loop {
        starts += 1;
        let (revision, keys) = source.count().await?;
        let target = Target::create(&keyspaces, name, quota, revision, replaces).await?;
        replaces = args.replace.then_some(target.state.id);
        let watch = Watch::new(&source, revision, false);
        let mut copy = Copy { source: source.clone(), watch, target, first_write: None };
        match Box::pin(copy.run(keys, &mut requests, args.replace)).await {
            Ok(revision) => break (copy, revision),
            Err(error) if error.is::<Compacted>() && starts < STARTS_MAX => {
                output::stderr_line(format_args!("{error}; starting again"));
            }
            Err(error) => {
                // After a deletion, the next keyspace would not know which revisions the clients have seen.
                let or_delete =
                    if args.replace { String::new() } else { format!(", or `flotilla etcd delete {name}`") };
                let note = format!(
                    "The copy is unfinished, and keyspace {name} refuses clients while `flotilla etcd list` \
                     shows it as copying. Run the same command again{or_delete}."
                );
                return Err(exit::with_note(&error, &note));
            }
        }
    };

    let keyspace = &copy.target.state;
    if global.json {
        return output::json(&json!({
            "keyspace": to_json(keyspace, &client.config()),
            "source_revision": revision,
            "seconds": started.elapsed().as_secs_f64(),
        }));
    }
    output::line(format_args!(
        "compared {} keys and {} leases at revision {revision}: both sides are equal\n\
         keyspace {name} is open at revision {}, and uses {} of its quota of {}. Point the clients at it, \
         because later writes to the source are not copied",
        keyspace.keys,
        keyspace.leases,
        keyspace.revision,
        format::bytes(keyspace.bytes),
        format::bytes(keyspace.quota_bytes),
    ))
}

/// Says which keyspace a Flotilla source serves. Fails if the source is the keyspace to fill, or is empty
/// in a way that suggests a wrong choice. `existing` must have been read before this call.
async fn check_source(
    args: &CopyArgs,
    source: &mut Source,
    status: &StatusResponse,
    keyspaces: &Keyspaces,
    existing: Option<&Keyspace>,
) -> Result<()> {
    let name = &args.name;
    let (revision, keys) = source.count().await?;
    // A restored copy has the same id, but a raised revision. The keyspace itself returns a revision between
    // those of an earlier and a later read.
    if existing.is_some_and(|before| before.id == source.cluster_id && before.revision <= revision)
        && keyspaces.describe(name).await?.is_none_or(|after| revision <= after.revision)
    {
        return Err(exit::usage_error(format!(
            "the source is keyspace {name} itself; check FROM, --from-keyspace and --endpoints"
        )));
    }
    // Flotilla's term is always 1, and etcd's first leader has term 2.
    let is_flotilla = status.raft_term == 1;
    if is_flotilla {
        output::stderr_line(format_args!("reading {} of the source", args.source.describe_keyspace()));
    }
    // In a restored cluster, even a keyspace that has never been written has a high revision.
    let may_be_unwritten = revision <= 1 || (is_flotilla && args.source.from_keyspace.is_none());
    if keys == 0 && (args.replace || may_be_unwritten) {
        return Err(exit::usage_error(format!(
            "the source has no keys, so keyspace {name} was not changed; check FROM, and if it is a Flotilla \
             cluster, name the keyspace to read with --from-keyspace"
        )));
    }
    Ok(())
}

/// Returns a channel that gets a message for each SIGUSR1.
fn listen_for_signals() -> Result<(mpsc::Sender<()>, mpsc::Receiver<()>)> {
    let (sender, receiver) = mpsc::channel(1);
    let mut signals = signal(SignalKind::user_defined1()).context("cannot listen for signals")?;
    let signalled = sender.clone();
    tokio::spawn(async move { while signals.recv().await.is_some() && signalled.send(()).await.is_ok() {} });
    Ok((sender, receiver))
}

/// Sends a message for each line `finish` on stdin.
async fn read_requests(sender: mpsc::Sender<()>) {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    loop {
        while !may_read_stdin() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let Ok(Some(line)) = lines.next_line().await else { return };
        match line.trim() {
            "finish" => drop(sender.try_send(())),
            _ => output::stderr_line("type `finish` once the source's clients have stopped"),
        }
    }
}

/// Returns whether a read of stdin is safe from SIGTTIN, which stops a background job that reads its
/// terminal. A line must be waiting, because the job could move to the background during a blocked read.
fn may_read_stdin() -> bool {
    let stdin = std::io::stdin();
    // This fails unless stdin is the controlling terminal.
    let Ok(foreground) = tcgetpgrp(&stdin) else { return true };
    foreground == getpgrp() && ioctl_fionread(&stdin) != Ok(0)
}

impl Copy {
    /// Copies about `keys` keys and opens the keyspace. Returns the revision at which both sides are equal.
    async fn run(&mut self, keys: u64, requests: &mut Requests, raises_revision: bool) -> Result<i64> {
        self.for_each_page("copying", keys, Self::import).await?;
        let revision = loop {
            if let Some(requests) = requests {
                self.follow(requests).await?;
            }
            match Box::pin(self.compare()).await {
                Err(error) if error.is::<StillWritten>() && requests.is_some() => output::stderr_line(error),
                Err(error) if error.is::<StillWritten>() => {
                    return Err(exit::failure(format!("{error}; stop its clients first, or omit --yes")));
                }
                result => break result?,
            }
        };
        self.target.open(revision, raises_revision).await?;
        Ok(revision)
    }

    /// Passes each page of the source to `visit`, when the keyspace has reached the page's revision.
    async fn for_each_page(
        &mut self,
        activity: &str,
        keys: u64,
        visit: impl AsyncFn(&mut Self, Page) -> Result<()>,
    ) -> Result<()> {
        let progress = Progress::count(Some(keys));
        progress.set_status(format!("{activity} {keys} keys"));
        let mut pages = self.source.pages();
        let mut next = pages.next().await?;
        while let Some(page) = next {
            progress.advance(page.kvs.len() as u64);
            let visited = async {
                self.catch_up(page.revision).await?;
                visit(self, page).await
            };
            (next, ()) = tokio::try_join!(Box::pin(pages.next()), Box::pin(visited))?;
        }
        Ok(())
    }

    async fn import(&mut self, page: Page) -> Result<()> {
        for kv in page.kvs {
            self.target.batch_for(&kv).await?.kvs.push(kv);
        }
        self.target.flush().await
    }

    /// Imports the source's changes up to exactly `revision`.
    async fn catch_up(&mut self, revision: i64) -> Result<()> {
        if revision < self.watch.revision() {
            return Err(exit::failure(format!(
                "the source has gone back from revision {} to {revision}, as it does when it is restored",
                self.watch.revision()
            )));
        }
        while let Some((sub, event)) = Box::pin(self.watch.next(revision)).await? {
            if self.first_write.is_none() && !may_be_expiry(&event) {
                let kv = event.kv.clone().unwrap_or_default();
                self.first_write =
                    Some(StillWritten { key: output::abbreviate(&kv.key), revision: kv.mod_revision });
            }
            let event = Event { prev_kv: None, ..event };
            let batch = self.target.batch_for(&event).await?;
            if batch.events.is_empty() {
                batch.first_sub = sub;
            }
            batch.events.push(event);
        }
        self.target.flush().await
    }

    /// Imports the source's changes until the operator asks to finish.
    async fn follow(&mut self, requests: &mut mpsc::Receiver<()>) -> Result<()> {
        let or_type = if std::io::stdin().is_terminal() { "type `finish`, or " } else { "" };
        output::stderr_line(format_args!(
            "following the source's changes. Stop its clients, and then {or_type}run: kill -USR1 {}",
            std::process::id()
        ));
        let progress = Progress::count(None);
        loop {
            let (before, revision) = (self.watch.revision(), self.source.revision().await?);
            self.catch_up(revision).await?;
            progress.set_label(format!("revisions copied; now at {revision}"));
            progress.advance(revision.abs_diff(before));
            if tokio::time::timeout(POLL_INTERVAL, requests.recv()).await.is_ok() {
                return Ok(());
            }
        }
    }

    /// Catches up, copies the leases and compares both sides. Returns the revision at which they are equal.
    ///
    /// # Errors
    /// Fails with [`StillWritten`] if the source changes other than by the expiry of leases.
    async fn compare(&mut self) -> Result<i64> {
        let (revision, keys) = self.source.count().await?;
        self.catch_up(revision).await?;
        self.watch = Watch::new(&self.source, revision, true);
        self.first_write = None;
        let compare = async |copy: &mut Self, page| {
            copy.require_no_write()?;
            copy.target.compare(&page).await
        };
        self.for_each_page("comparing", keys, compare).await?;
        // Each further round is due to a lease that has ended, so there is a last one.
        let mut leases = BTreeMap::new();
        loop {
            let (revision, keys) = self.source.count().await?;
            let is_complete = self.copy_leases(&mut leases).await?;
            let is_consistent = is_complete && self.source.revision().await? == revision;
            self.catch_up(revision).await?;
            self.require_no_write()?;
            if is_consistent {
                for id in self.target.leases().await?.into_keys().filter(|id| !leases.contains_key(id)) {
                    self.target.revoke(id).await?;
                }
                self.target.compare_totals(revision, keys, &leases).await?;
                if self.source.revision().await? == revision {
                    return Ok(revision);
                }
            }
        }
    }

    /// Makes `leases` the granted TTLs of the source's leases by id, and imports the new ones. Returns
    /// `false` if one has ended meanwhile.
    async fn copy_leases(&mut self, leases: &mut BTreeMap<i64, i64>) -> Result<bool> {
        let ids = self.source.lease_ids().await?;
        leases.retain(|id, _| ids.contains(id));
        let new: Vec<i64> = ids.iter().copied().filter(|id| !leases.contains_key(id)).collect();
        for lease in self.source.leases(&new).await? {
            leases.extend([ttl_by_id(&lease)]);
            self.target.batch_for(&lease).await?.leases.push(lease);
        }
        self.target.flush().await?;
        Ok(leases.len() == ids.len())
    }

    fn require_no_write(&mut self) -> Result<()> {
        self.first_write.take().map_or(Ok(()), |write| Err(write.into()))
    }
}

/// Returns whether `event` deletes a key that had a lease, or whose previous state has been compacted.
fn may_be_expiry(event: &Event) -> bool {
    event.r#type() == EventType::Delete && event.prev_kv.as_ref().is_none_or(|kv| kv.lease != 0)
}
