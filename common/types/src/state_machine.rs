//! The StateMachine: state in, actions out, commands back.
//!
//! ```text
//!                propose                 every replica
//!   command  ---------------> log ---------------------> apply -> response
//!      ^                                                   |
//!      |                                                 state
//!      |                                                   |
//!   resolve <--- outcome <--- I/O by the leader <--- actions
//! ```
//!
//! Work that needs I/O is not *emitted* by `apply` (an emitted effect would run on every replica and die with
//! the leader that held it); it is *derived* from state by [`StateMachine::actions`], so the next leader finds it
//! again. The leader's reconciler performs it and proposes what [`StateMachine::resolve`] answers.
//!
//! Laws of use:
//! * `apply` is deterministic: same state and command, same rows and response, on every replica.
//! * A command holds only what the software of every replica knows: one that finds more in it stops.
//! * A refusal is a value in the response. `Err` means that the storage failed; the replica stops.
//! * `&self` mirrors what the rows hold: `open` over the rows that a round wrote, `end_round` last, gives an equal machine.
//! * The machine is cheap to clone: it is cloned once a round, so that readers keep the one they have.

use std::fmt::Debug;

use crate::engine::{EngineError, Reader, Row};
use crate::txn::Txn;
use crate::wire::Wire;

/// A command that brings many new rows. They travel beside it, as the table that engines keep: a replica's log and its rows share one file
/// then, and no replica sorts, packs or merges them again.
///
/// They reach the disk by themselves. After a crash they may be there while the effects of the command, and of others before it, are lost
/// and come again: nothing that reads rows may be misled by that.
pub struct Bulk<C> {
    /// The command without them. When it is applied it takes them ([`Txn::take_bulk`]), or leaves them.
    pub command: C,
    /// The rows, by ascending key. None of the keys may have been written, or deleted, before they are taken.
    pub rows: Vec<Row>,
}

/// What a Raft group replicates.
pub trait StateMachine: Clone + Send + Sync + 'static {
    /// What a machine must know before its first row: the same on every replica.
    type Options: Clone + Send + Sync + 'static;
    /// What goes through the log.
    type Command: Wire + Clone + Debug + Send + Sync + 'static;
    /// What applying a command answers.
    type Response: Wire + Clone + Debug + Send + Sync + 'static;
    /// What can be asked without touching the log.
    type Query: Send + 'static;
    /// What a query answers.
    type Answer: Send + 'static;
    /// One piece of I/O that the present state calls for. Equal actions are the same piece of work.
    type Action: Clone + Debug + PartialEq + Send + Sync + 'static;
    /// What performing an action gave.
    type Outcome: Send + 'static;

    /// Builds the machine from its rows (none, for a new replica).
    fn open(options: &Self::Options, rows: &dyn Reader) -> Result<Self, EngineError>;

    /// Applies one command: changes `self` and the rows together.
    fn apply(&mut self, rows: &mut Txn<'_>, command: Self::Command) -> Result<Self::Response, EngineError>;

    /// Writes the rows that `apply` has put off since the last round: those that nearly every command changes. The rows of a round are not
    /// whole before.
    fn end_round(&mut self, rows: &mut Txn<'_>) {
        let _ = rows;
    }

    /// Whether a command nests no deeper than its types do, so that what is encoded surely decodes. Any other is decoded once before it
    /// goes into the log.
    fn is_flat(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Whether a busy group may hold a command for a few milliseconds, so that others share its entry. Any other goes at once, and takes
    /// those along that are held.
    fn may_linger(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Parts a command from the rows that it brings, if they have at least so many bytes.
    fn part(&self, command: &Self::Command, bytes_min: usize) -> Option<Bulk<Self::Command>> {
        let _ = (command, bytes_min);
        None
    }

    /// Whether a command has been parted from its rows. It means nothing without them, so nobody else may propose it.
    fn is_parted(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Whether applying a command may wait for the disk many times. Other tasks do not wait for it then.
    fn is_heavy(command: &Self::Command) -> bool {
        let _ = command;
        false
    }

    /// Reads the rows that applying a heavy command will read, so that they are in memory then. They may change meanwhile.
    fn prefetch(&self, rows: &dyn Reader, command: &Self::Command) -> Result<(), EngineError> {
        let _ = (rows, command);
        Ok(())
    }

    /// Answers a query from `self` and a view of the rows of the same moment.
    fn query(&self, rows: &dyn Reader, query: Self::Query) -> Result<Self::Answer, EngineError>;

    /// Whether a query is answered from the machine and a few single rows: then nothing is applied while it is answered, and no
    /// snapshot of the rows is taken for it.
    fn is_brief(&self, query: &Self::Query) -> bool {
        let _ = query;
        false
    }

    /// Whether a query that is not brief reads many rows that nobody needs again soon. They drive nothing else out of memory then, and whoever asks may wait
    /// for the disk without holding up others.
    fn is_survey(query: &Self::Query) -> bool {
        let _ = query;
        false
    }

    /// What the present state calls for, in the order it should be started.
    fn actions(&self) -> Vec<Self::Action>;

    /// The command to propose now that `action` gave `outcome`; none if there is nothing to record.
    fn resolve(&self, action: &Self::Action, outcome: Self::Outcome) -> Option<Self::Command>;

    /// Whether rows come in bulk and no client can read them yet. The store below then puts off what only readers need; no answer
    /// depends on it.
    fn is_loading(&self) -> bool {
        false
    }

    /// Changes whenever rows may have become garbage; the replica then asks [`StateMachine::garbage`].
    fn garbage_mark(&self) -> u64 {
        0
    }

    /// Local housekeeping outside the replicated state: ranges `start <= key < end` of rows that belong to nothing
    /// alive, found by looking at the rows themselves. Each replica sweeps them piecemeal, off the write path; sweeping
    /// changes no answer and no digest, and an interrupted sweep is simply found again.
    fn garbage(&self, rows: &dyn Reader) -> Result<Vec<(bytes::Bytes, bytes::Bytes)>, EngineError> {
        let _ = rows;
        Ok(Vec::new())
    }
}
