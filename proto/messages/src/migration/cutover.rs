//! The source's record of a cutover to its standby.
//!
//! ```text
//!   Preparing --> Fencing --> Fenced --> Committed --> Done
//!       |            |          |            : only with `force`
//!       v            v          |            :
//!   Cancelled <-- Cancelling <--+------------'
//! ```
//!
//! The standby is opened only after `Committed`, and the fence is lifted only after `Cancelling`. The
//! source's controller log decides between the two, so at most one cluster is writable. A recovered
//! controller may have lost that decision, so its record starts again at `Fencing`, [in
//! doubt](Cutover::is_in_doubt).

use flotilla_types::mutants::{self, Mutant};

pub use super::generated::cutover::CutoverState;
use super::generated::{Backups, ChainRecord, ChangeCutoverRequest, Cutover};

impl CutoverState {
    /// Returns the name for JSON and messages.
    pub fn name(self) -> String {
        self.as_str_name().to_ascii_lowercase()
    }

    /// Returns whether a cutover has begun and not ended.
    pub fn is_active(self) -> bool {
        !matches!(self, Self::Unspecified | Self::Done | Self::Cancelled)
    }

    /// Returns whether the source must refuse its clients.
    pub fn needs_fence(self) -> bool {
        (Self::Fencing..=Self::Done).contains(&self)
    }
}

impl ChangeCutoverRequest {
    /// The limit on `endpoints`, with a comma after each. They must fit into the trailers of a gRPC error.
    pub const ENDPOINTS_BYTES_MAX: usize = 1024;

    /// Returns whether `endpoints` is within its limit, and can be sent as a comma-separated header.
    pub fn has_valid_endpoints(&self) -> bool {
        let is_valid = |it: &String| !it.is_empty() && it.bytes().all(|b| b.is_ascii_graphic() && b != b',');
        let bytes: usize = self.endpoints.iter().map(|it| it.len() + 1).sum();
        bytes <= Self::ENDPOINTS_BYTES_MAX && self.endpoints.iter().all(is_valid)
    }
}

impl Cutover {
    /// Returns the request that moves this cutover to `state`.
    pub fn change_to(&self, state: CutoverState) -> ChangeCutoverRequest {
        ChangeCutoverRequest { id: self.id, state: state.into(), ..ChangeCutoverRequest::default() }
    }

    /// Returns whether the cluster is fenced because its recovered controller cannot tell whether a standby
    /// was opened. Only a forced cancellation ends such a cutover.
    pub fn is_in_doubt(&self) -> bool {
        self.state().needs_fence() && self.standby.is_empty()
    }

    /// Returns the milliseconds from the start of the fence to the latest change of state, if they are known.
    pub fn unavailable_ms(&self) -> Option<u64> {
        self.updated_ms.checked_sub(self.fenced_ms).filter(|_| self.fenced_ms > 0)
    }
}

impl Backups {
    /// Returns the state of the latest cutover, or `Unspecified` if there has been none.
    pub fn cutover_state(&self) -> CutoverState {
        self.cutover.as_ref().map_or(CutoverState::Unspecified, Cutover::state)
    }

    /// Returns the chain if its newest point was taken after `cutover` had fenced every group.
    pub fn last_point_of(&self, cutover: &Cutover) -> Option<&ChainRecord> {
        let accepts_any = mutants::is_injected(Mutant::CutoverSkipsLastPoint);
        self.chain.as_ref().filter(|chain| chain.cutover == cutover.id || accepts_any)
    }
}
