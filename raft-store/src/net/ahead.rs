//! Tables that go to the followers before their entries.
//!
//! A log is replicated in order: whoever writes after an entry with a table waits while that travels, and while every follower writes and
//! syncs it. So a leader that has time hands it to one voter after the other first, and the entry then only names it.
//!
//! ```text
//!   leader                                    follower
//!   HoldTable(table)                     -->  writes and syncs it
//!                                        <--  a number
//!   StreamAppend(entry with the number)  -->  puts the table back in; Raft and the log see the entry as it was proposed
//! ```
//!
//! Nothing rests on it. A number is used once: a follower that no longer knows it ends the stream, and in the next one the entry comes whole.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Spawner;
use flotilla_env::net::Lane;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::MemberId;
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;

use super::link::Link;
use crate::blocking::{aside, blocking};
use crate::disk::Disk;
use crate::log::tables::STAGED_BYTES_MAX;

/// How long a member may take for a table.
const PATIENCE: Duration = Duration::from_secs(1);
/// One that has failed gets its tables with their entries for so long: who is away must not slow down every piece of a move.
const SHUNNED: Duration = Duration::from_secs(10);
/// How many a replica holds, and for how long: the leader may be gone.
const HELD_MAX: usize = 16;
const HOLD: Duration = Duration::from_secs(10);
/// How many it writes at a time. Each takes a thread, also after its leader has given up on a disk that hangs.
const WRITING_MAX: usize = HELD_MAX;

/// What a leader has sent ahead.
#[derive(Default)]
pub(crate) struct Receipts {
    /// Who holds which table under what number.
    tables: Mutex<Vec<(MemberId, Bytes, u64)>>,
    failed: Mutex<BTreeMap<MemberId, Instant>>,
}

/// One table that a member holds. Once this is dropped, it is sent again with its entry.
pub(crate) struct Receipt(Arc<Receipts>, MemberId, u64);

impl Drop for Receipt {
    fn drop(&mut self) {
        self.0.tables.lock().retain(|(member, _, number)| (*member, *number) != (self.1, self.2));
    }
}

/// Writes a table on this node, ahead of its entry, and gives the same. If that fails the log's writer does it.
pub(crate) async fn write(disk: &Arc<dyn Disk>, table: Bytes) -> Bytes {
    let (disk, same) = (disk.clone(), table.clone());
    // It keeps its priority: there is little to compute, and the file system's locks are everybody's.
    aside(move || disk.stage_table_gently(same)).await.unwrap_or(table)
}

/// Hands a table to a member; none: it will come with its entry.
pub(crate) async fn send(link: &Link, table: &Bytes) -> Option<Receipt> {
    let ahead = &link.links.ahead;
    ahead.failed.lock().retain(|_, since| since.elapsed() < SHUNNED);
    if table.len() > STAGED_BYTES_MAX || ahead.failed.lock().contains_key(&link.to) {
        return None;
    }
    match ask_to_hold(link, table.clone()).await {
        Ok(number) => {
            ahead.tables.lock().push((link.to, table.clone(), number));
            Some(Receipt(ahead.clone(), link.to, number))
        }
        Err(status) => {
            let (replica, why) = (link.route().to, status.message());
            let seconds = SHUNNED.as_secs();
            tracing::info!(%replica, why, seconds, "it gets tables with their entries for a while");
            ahead.failed.lock().insert(link.to, Instant::now());
            None
        }
    }
}

async fn ask_to_hold(link: &Link, table: Bytes) -> Result<u64, Status> {
    let mut client = link.client(Lane::Bulk).map_err(|error| Status::unavailable(error.to_string()))?;
    let request = pb::HoldTableRequest { route: Some(link.route().into()), table };
    let call: BoxFuture<'static, _> = Box::pin(async move { client.hold_table(request).await });
    let late = |_| Status::deadline_exceeded(format!("no answer within {PATIENCE:?}"));
    let answer = timeout(PATIENCE, call).await.map_err(late)?;
    Ok(answer?.into_inner().number)
}

impl Receipts {
    /// Puts numbers in the place of the tables that `member` holds.
    pub fn leave_out(&self, member: MemberId, request: &mut pb::AppendRequest) {
        for entry in request.entries.iter_mut().filter(|entry| !entry.table.is_empty()) {
            let mut sent = self.tables.lock();
            if let Some(at) = sent.iter().position(|(to, table, _)| *to == member && *table == entry.table) {
                (entry.table, entry.held_table) = (Bytes::new(), Some(sent.swap_remove(at).2));
            }
        }
    }
}

/// What a follower holds.
pub(crate) struct Held {
    holding: Mutex<Holding>,
    writing: Arc<Semaphore>,
}

impl Default for Held {
    fn default() -> Self {
        Self { holding: Mutex::default(), writing: Arc::new(Semaphore::new(WRITING_MAX)) }
    }
}

#[derive(Default)]
struct Holding {
    /// Oldest first: the number, the table, and until when.
    tables: VecDeque<(u64, Bytes, Instant)>,
    /// Whether a task lets go of them in time.
    is_watched: bool,
}

impl Held {
    /// As [`write()`], for a table from the wire. None: too many are being written.
    pub async fn write(&self, disk: &Arc<dyn Disk>, table: Bytes) -> Option<Bytes> {
        let (room, disk) = (self.writing.clone().try_acquire_owned().ok()?, disk.clone());
        aside(move || {
            let _room = room;
            // The copy lets go of the message around the table, which may be far longer.
            disk.stage_table_gently(Bytes::copy_from_slice(&table))
        })
        .await
    }

    /// Writes a table that came with its entry, and gives the same. While too many are being written it is left to the log's writer.
    pub fn write_now(&self, disk: &Arc<dyn Disk>, table: Bytes) -> Bytes {
        let Ok(_room) = self.writing.try_acquire() else { return table };
        blocking(|| disk.stage_table(table))
    }

    /// Holds a table under a number that no earlier life of this replica has given out.
    pub fn put(self: &Arc<Self>, spawner: &Spawner, number: u64, table: Bytes) {
        let mut held = self.holding.lock();
        held.tables.push_back((number, table, Instant::now() + HOLD));
        if held.tables.len() > HELD_MAX {
            held.tables.pop_front();
        }
        if !std::mem::replace(&mut held.is_watched, true) {
            let held = self.clone();
            spawner.spawn(async move {
                while let Some(until) = held.expire() {
                    sleep_until(until).await;
                }
            });
        }
    }

    /// Lets go of those whose time is over, and says when the next one's is.
    fn expire(&self) -> Option<Instant> {
        let mut held = self.holding.lock();
        held.tables.retain(|(.., until)| *until > Instant::now());
        held.is_watched = !held.tables.is_empty();
        held.tables.front().map(|(.., until)| *until)
    }

    /// The table is held no longer.
    pub fn take(&self, number: u64) -> Option<Bytes> {
        let mut held = self.holding.lock();
        let at = held.tables.iter().position(|(known, ..)| *known == number)?;
        held.tables.remove(at).map(|(_, table, _)| table)
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::path::Path;

    use flotilla_types::EngineError;
    use futures::FutureExt;

    use super::*;
    use crate::data::engine::DataEngine;
    use crate::log::engine::LogEngine;

    /// Writes nothing while it is locked.
    #[derive(Default)]
    struct Hanging(tokio::sync::Mutex<()>);

    impl Disk for Hanging {
        fn open_log(&self, _: &Path) -> io::Result<Arc<dyn LogEngine>> {
            unreachable!("only tables are written")
        }

        fn open_data(&self, _: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
            unreachable!("only tables are written")
        }

        fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
            self.open_data(dir)
        }

        fn stage_table(&self, table: Bytes) -> Bytes {
            drop(self.0.blocking_lock());
            table
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_disk_that_hangs_takes_few_threads_although_leaders_give_up() {
        let (held, hanging) = (Held::default(), Arc::new(Hanging::default()));
        let (disk, hung): (Arc<dyn Disk>, _) = (hanging.clone(), hanging.0.lock().await);
        let write = || held.write(&disk, "table".into());
        for _ in 0..WRITING_MAX {
            assert_eq!(write().now_or_never(), None, "it waits for the disk");
        }
        assert_eq!(write().now_or_never(), Some(None), "refused at once");
        assert_eq!(held.write_now(&disk, "table".into()), "table", "not written");
        drop(hung);
        drop(held.writing.acquire_many(WRITING_MAX as u32).await);
        assert_eq!(write().await, Some("table".into()));
    }

    #[test]
    fn only_who_holds_a_table_is_given_its_number_and_only_once() {
        let (ahead, one, other) = (Arc::new(Receipts::default()), MemberId(1), MemberId(2));
        let hold = |table: &'static str, number| {
            ahead.tables.lock().push((one, table.into(), number));
            Receipt(ahead.clone(), one, number)
        };
        let sent = |to, table: &'static str| {
            let entry = pb::Entry { table: table.into(), ..pb::Entry::default() };
            let mut request = pb::AppendRequest { entries: vec![entry], ..pb::AppendRequest::default() };
            ahead.leave_out(to, &mut request);
            (request.entries[0].table.len(), request.entries[0].held_table)
        };
        let _receipt = hold("table", 7);
        assert_eq!([sent(other, "table"), sent(one, "other")], [(5, None); 2]);
        assert_eq!([sent(one, "table"), sent(one, "table")], [(0, Some(7)), (5, None)]);
        drop(hold("table", 8));
        assert_eq!(sent(one, "table"), (5, None), "its proposal is over");
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_holds_only_the_newest_and_not_for_long() {
        let (held, spawner) = (Arc::new(Held::default()), Spawner::default());
        for _ in 0..2 {
            (0..=HELD_MAX as u64).for_each(|number| held.put(&spawner, number, number.to_string().into()));
            assert_eq!(Arc::strong_count(&held), 2, "one task for all");
            assert_eq!([held.take(0), held.take(1), held.take(1)], [None, Some("1".into()), None]);
            tokio::time::sleep(2 * HOLD).await;
            assert_eq!((held.take(2), Arc::strong_count(&held)), (None, 1));
        }
    }
}
