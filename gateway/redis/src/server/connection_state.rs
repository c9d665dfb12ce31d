//! [`ConnectionState`]: what the commands of one connection remember, such as the user and the protocol
//! version.

use std::net::SocketAddr;
use std::sync::Arc;

use flotilla_env::tls::Certificate;
use flotilla_gateway::Call;
use flotilla_server::auth::{Caller, Login};
use flotilla_server::quota::ClientQuota;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::multi::Transaction;
use super::pubsub;
use super::role::Purpose;
use super::{ClientRecord, Server};
use crate::commands::script::Scripts;
use crate::execution::executor::Executor;
use crate::resp::value::Protocol;

/// The state of one connection. `CLIENT LIST` shows the connection until this is dropped.
pub(crate) struct ConnectionState {
    /// The state of `MULTI` and `WATCH`.
    pub transaction: Transaction,
    /// The error reply to a user who had its share of the connections already.
    pub refusal: Option<String>,
    pub purpose: Purpose,
    /// Makes the connection close after the replies to the commands that it has started.
    pub stop: Option<CancellationToken>,
    server: Arc<Server>,
    record: Arc<ClientRecord>,
    /// Until the connection has logged in, the caller is one who passes no check.
    call: Call,
    certificate: Option<Certificate>,
    protocol: Protocol,
    database: u8,
    is_closing: bool,
}

impl ConnectionState {
    /// Creates the state of a connection to the address `local`. A client `certificate` logs its user in.
    pub fn new(
        server: &Arc<Server>,
        quota: ClientQuota,
        local: Option<SocketAddr>,
        certificate: Option<Certificate>,
    ) -> Self {
        let mut state = Self {
            transaction: Transaction::default(),
            refusal: None,
            purpose: Purpose::default(),
            stop: None,
            server: server.clone(),
            record: server.clients.add(&*server.executor.gateway().env().random, quota.address(), local),
            call: Call {
                caller: server.access.anonymous(quota.address()),
                quota,
                deadline: None,
                holder: None,
            },
            certificate,
            protocol: Protocol::default(),
            database: 0,
            is_closing: false,
        };
        state.log_in_implicitly();
        state
    }

    /// Returns the state that all of the node's connections share.
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// Returns the executor that runs commands on keys.
    pub fn executor(&self) -> &Executor {
        &self.server.executor
    }

    /// Returns the node's scripts.
    pub fn scripts(&self) -> &Scripts {
        &self.server.scripts
    }

    /// Returns what other connections can see of this one.
    pub fn record(&self) -> &ClientRecord {
        &self.record
    }

    /// Returns the context for a command of this connection. It has no deadline.
    pub fn call(&self) -> Call {
        self.call.clone()
    }

    /// Returns the user.
    pub fn caller(&self) -> &Caller {
        &self.call.caller
    }

    /// Returns whether the connection has a credential that the node's current rules accept, or needs none.
    pub fn is_authenticated(&self) -> bool {
        self.call.caller.check_credential().is_ok()
    }

    /// Makes the connection act as the user that `login` identifies.
    ///
    /// # Errors
    /// Fails if the credential is refused. The connection then has no user, so that the commands that follow
    /// in its pipeline do not run as the previous one. If the user has its share of the connections already,
    /// the connection is also closed.
    pub fn log_in(&mut self, login: Login<'_>) -> Result<(), Status> {
        self.log_out();
        let caller = self.server.access.authenticate(login, self.call.quota.address())?;
        if let Err(refusal) = self.call.quota.log_in(&caller) {
            let reply = format!("ERR max number of clients reached: {refusal}");
            self.close();
            self.refusal = Some(reply.clone());
            return Err(Status::resource_exhausted(reply));
        }
        self.call.caller = caller;
        self.call.caller.name().clone_into(&mut self.record.details.lock().user);
        Ok(())
    }

    fn log_out(&mut self) {
        self.call.caller = self.server.access.anonymous(self.call.quota.address());
        self.record.details.lock().user.clear();
    }

    /// Gives the connection the user that it has without `AUTH`: that of its certificate, or none.
    fn log_in_implicitly(&mut self) {
        match self.certificate.clone() {
            // A refusal is in the audit log, and the client learns of it from its first command.
            Some(certificate) => drop(self.log_in(Login::Certificate(&certificate))),
            None if self.server.access.is_enforced() => self.log_out(),
            None => self.call.quota.set_authenticated(),
        }
    }

    /// Returns the protocol version of the replies.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Sets the protocol version of this command's reply and the later ones.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
        self.record.details.lock().protocol = protocol;
    }

    /// Returns the selected database.
    pub fn database(&self) -> u8 {
        self.database
    }

    /// Selects the database of the commands that are admitted from now on.
    pub fn select(&mut self, database: u8) {
        self.database = database;
        self.record.details.lock().database = database;
    }

    /// Returns the connection to the state of a new one.
    pub fn reset(&mut self) {
        pubsub::unsubscribe_all(self);
        self.transaction = Transaction::default();
        self.select(0);
        self.set_protocol(Protocol::default());
        self.record.details.lock().name.clear();
        self.record.details.lock().is_read_only = false;
        self.log_in_implicitly();
    }

    /// Asks for the connection to be closed after this command's reply.
    pub fn close(&mut self) {
        self.is_closing = true;
    }

    /// Returns whether the connection must send its replies and close, without running another command.
    pub fn is_closing(&self) -> bool {
        self.is_closing
    }

    /// Returns a token that is cancelled when another connection kills this one.
    pub fn killed(&self) -> CancellationToken {
        self.record.killed.clone()
    }
}

impl Drop for ConnectionState {
    fn drop(&mut self) {
        pubsub::unsubscribe_all(self);
        self.server.clients.remove(self.record.id);
    }
}
