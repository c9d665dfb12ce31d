//! The format of a *claim*, the object that names the one cluster that may write to a schedule's prefix.
//!
//! Claims are numbered and create-only, and the highest one counts. Of two clusters that write the same
//! number, only one succeeds. `flotilla-objstore` has the rules.

use serde::{Deserialize, Serialize};

use super::chain::{ChainError, ensure, from_json, to_json};

/// A cluster's claim on a schedule's prefix.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Claim {
    /// The position among the prefix's claims, from 1.
    pub number: u64,
    /// The writer's cluster id, which an operator has chosen.
    pub cluster: String,
    /// The writer's bootstrap id, which is random. Only copies of its disks share it.
    pub bootstrap: u64,
    /// A random number other than 0. A copy of the writer's disks knows only the tokens from before it.
    pub token: u64,
    /// Whether the writer's controller has recorded `token`, which it does from cluster version 3 on.
    pub is_recorded: bool,
    /// The writer's [history](Self::history) if it has never been recovered.
    pub history_seed: u64,
    /// The chains with a lower id belong to the writers before a takeover. 0 if there was no takeover.
    pub first_chain: u64,
}

impl Claim {
    /// The key prefix of all claims.
    pub const PREFIX: &str = "writers/";

    /// Returns the object key of a claim.
    pub fn key(number: u64) -> String {
        format!("{}{number:010}.json", Self::PREFIX)
    }

    /// Returns the *history* of a chain that starts now. A later chain of the same history has all writes of
    /// an earlier one. `recovery` is the id of the latest recovery that may have lost writes, or 0.
    pub fn history(&self, recovery: u64) -> u64 {
        self.history_seed ^ recovery
    }

    /// Serializes the claim, deterministically.
    pub fn to_json(&self) -> Vec<u8> {
        to_json(self)
    }

    /// Parses the claim that is stored under `key`.
    ///
    /// # Errors
    /// Fails if it is corrupt, belongs under another key, or has a newer format.
    pub fn from_json(key: &str, bytes: &[u8]) -> Result<Self, ChainError> {
        let claim: Self = from_json(bytes)?;
        ensure(Self::key(claim.number) == key, "it holds another claim")?;
        Ok(claim)
    }
}
