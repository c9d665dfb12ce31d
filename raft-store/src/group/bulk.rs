//! Many rows at a time, in and out: as fast as can be, or gently, so that clients do not notice.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::{StateMachine, Wire};

use super::{Group, read};
use crate::background::BACKGROUND;
use crate::blocking::{aside, blocking};
use crate::error::{ProposeError, ReadError, describe};
use crate::net::ahead;

impl<M: StateMachine> Group<M> {
    /// As [`Group::propose`], for a command that may bring many rows ([`StateMachine::part`]): then they travel as a table.
    pub async fn propose_rows(&self, command: M::Command) -> Result<M::Response, ProposeError> {
        let disk = self.inner.replica.dir.disk();
        let parted =
            blocking(|| self.part(&command, &|| ()).map(|(parted, table)| (parted, disk.stage_table(table))));
        let Some((parted, table)) = parted else { return self.propose(command).await };
        // Its rows are not kept in memory until the commit.
        drop(command);
        self.inner.proposals.propose_with(parted, table).await
    }

    /// The same, but slower, so that no other proposal waits for the table: it is made when a processor is free, and one voter after the
    /// other writes it before it is proposed. For a heavy command the rows that it needs are read first ([`StateMachine::prefetch`]). What is
    /// proposed meanwhile is applied earlier.
    pub async fn propose_rows_gently(&self, command: M::Command) -> Result<M::Response, ProposeError> {
        let command = Arc::new(command);
        if M::is_heavy(&command) {
            let (replica, command) = (self.inner.replica.clone(), command.clone());
            // It keeps its priority: it takes the locks that writers take. What fails here fails again when it is applied.
            aside(move || drop(replica.prefetch(&command))).await;
        }
        let Some((parted, table)) = self.part_gently(&command).await else {
            return self.propose(Arc::unwrap_or_clone(command)).await;
        };
        drop(command);
        let table = ahead::write(self.inner.replica.dir.disk(), table).await;
        let mut receipts = Vec::new();
        for (member, peer) in &self.members().voters {
            if *member != self.id().member && self.is_leader() {
                receipts.extend(ahead::send(&self.inner.links.link(*member, peer, false), &table).await);
            }
        }
        self.inner.proposals.propose_with(parted, table).await
    }

    async fn part_gently(&self, command: &Arc<M::Command>) -> Option<(M::Command, Bytes)> {
        let part = || {
            let (group, command) = (self.clone(), command.clone());
            move |give_way: &dyn Fn()| group.part(&command, give_way)
        };
        if let Some(parted) = BACKGROUND.run(part()).await {
            return parted;
        }
        let part = part();
        aside(move || part(&|| ())).await?
    }

    /// A command and the table of its rows; none: it travels whole.
    fn part(&self, command: &M::Command, give_way: &dyn Fn()) -> Option<(M::Command, Bytes)> {
        let view = self.inner.replica.view.read().clone();
        let bulk = view.machine.part(command, self.inner.limits.bulk_bytes_min)?;
        give_way();
        match view.db.engine.table(&bulk.rows) {
            // What is left of the command may be long, too.
            Ok(table) => {
                let fits = table.len() + bulk.command.bytes_len() < self.inner.limits.command_bytes_max;
                fits.then_some((bulk.command, table))
            }
            Err(error) => {
                tracing::warn!(replica = %self.id(), error = %describe(&error), "rows travel one by one");
                None
            }
        }
    }

    /// As [`Group::read_local`], for a query that reads many rows once and can wait a little until a processor is free.
    pub async fn read_local_gently(&self, query: M::Query) -> Result<M::Answer, ReadError>
    where
        M::Query: Clone,
    {
        let (replica, same) = (self.inner.replica.clone(), query.clone());
        let answer = BACKGROUND.run(move |give_way| {
            replica.survey(|machine, rows| {
                give_way();
                read::query(&replica, machine, rows, same)
            })
        });
        answer.await.unwrap_or_else(|| self.read_local(query))
    }
}
