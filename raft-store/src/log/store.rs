//! Adapts a replica's log to openraft's `RaftLogStorage` and `RaftLogReader`.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, Weak};

use flotilla_env::failpoints::failpoint;
use futures::stream::{self, Stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};

use super::replica_log::{READ_BYTES_MAX, ReplicaLog};
use super::writer::Completion;
use crate::invariants;
use crate::raft_types::{C, Commands, Entry, LogId, Payload, Vote};
use crate::state::erased::ErasedReplica;

/// openraft's handle to a replica's log. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub log: Arc<ReplicaLog>,
    /// The applied state against which changes are [checked](invariants). `None` turns the checks off for
    /// openraft's storage suite, which breaks the invariants on purpose.
    pub replica_for_invariants: Option<Weak<dyn ErasedReplica>>,
}

impl LogStore {
    #[track_caller]
    fn enforce(&self, check: impl FnOnce(&dyn ErasedReplica) -> Result<(), String>) -> io::Result<()> {
        match self.replica_for_invariants.as_ref().and_then(Weak::upgrade) {
            Some(replica) => invariants::enforce(replica.id(), check(&*replica)),
            None => Ok(()),
        }
    }
}

fn to_index_range(range: impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&end) => end + 1,
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<C> for LogStore {
    /// Yields the entries without their commands, which apply reads when it has the memory for them. openraft
    /// collects the whole stream before apply begins, and limits only the number of entries that wait.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + Send
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let read = |(log, range): (Arc<ReplicaLog>, Range<u64>)| async move {
            let end = range.end.min(log.next_index());
            let mut entries = log.read(range.start..end, READ_BYTES_MAX)?;
            for entry in &mut entries {
                if let Payload::Normal(commands) = &mut entry.payload {
                    *commands = Commands::default();
                }
            }
            // This stream feeds apply, so a gap must be an error. It must not be skipped or end the stream.
            if range.start < end && entries.first().is_none_or(|first| first.log_id.index != range.start) {
                return Err(log.missing_entry_error(range.start));
            }
            let Some(last) = entries.last() else { return Ok::<_, io::Error>(None) };
            let rest = last.log_id.index + 1..range.end;
            Ok(Some((stream::iter(entries.into_iter().map(Ok::<_, io::Error>)), (log, rest))))
        };
        let batches = stream::try_unfold((self.log.clone(), to_index_range(range)), read);
        futures::TryStreamExt::try_flatten(batches)
    }

    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.log.read(to_index_range(range), usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let bytes_max = self.log.faults.choose(failpoint::TINY_LOG_READ, READ_BYTES_MAX, 1);
        let entries = self.log.read(start..end, bytes_max)?;
        match entries.first() {
            Some(first) if first.log_id.index == start => Ok(entries),
            Some(_) => Err(self.log.missing_entry_error(start)),
            None => Ok(entries),
        }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.bounds().vote)
    }
}

impl RaftLogStorage<C> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<C>, io::Error> {
        let bounds = self.log.bounds();
        Ok(LogState { last_purged_log_id: bounds.purged, last_log_id: bounds.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.enforce(|_| invariants::vote_advances(self.log.bounds().vote, *vote))?;
        self.log.save_vote(*vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.log.save_committed(committed);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.bounds().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let ids = entries.iter().map(|entry| entry.log_id);
        self.enforce(|_| invariants::entries_follow(self.log.bounds().last, ids))?;
        self.log.append(entries, Completion::Flushed(callback));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let end = self.log.bounds().last;
        self.enforce(|replica| invariants::truncation_keeps_applied(last, end, replica.applied_next()))?;
        self.log.truncate_after(last);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.enforce(|replica| {
            let snapshot = replica.latest_snapshot().and_then(|snapshot| snapshot.meta.last_log_id);
            invariants::purge_is_covered(upto, snapshot)
        })?;
        self.log.purge(upto);
        Ok(())
    }
}
