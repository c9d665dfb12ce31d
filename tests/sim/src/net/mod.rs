//! The network of the simulated world. It carries the real bytes of real gRPC calls, frame by frame.
//!
//! ```text
//!   caller --Network::connect--> Port --(request frames, delayed)--> Routes of the server at that address
//!          <--------------------------(response frames, delayed)---
//! ```
//!
//! * Every ordered pair of machines is a *link* with latency (a heavy tail included), loss and blocks of its own.
//! * A unary call may lose its request, lose its **reply** (the server has acted, the caller never learns it), or be delivered
//!   twice. Calls overtake each other freely.
//! * A stream keeps its order and loses nothing but itself: a block holds its frames; what stays blocked breaks, some sooner
//!   as keep-alive would, some only after long. After a cut each direction of each call carries on at a time of its own. What clients
//!   wrote on it is kept ([`WriteCapture`]), for somebody else to send again.
//! * A machine that crashed is *fenced*: no frame of that life arrives any more, in either direction; its peers learn it at
//!   once, as from a dying process, or by silence, as from a machine without power.
//!
//! Absent: bandwidth.

mod call;
mod delivery;
mod endpoint;
mod message_log;
mod receive;
mod state;
mod streaming;
mod write_capture;

pub use delivery::LinkFaults;
pub use endpoint::HostNetwork;
pub use message_log::MessageLog;
pub use state::{NetCounters, SimNet};
pub use write_capture::WriteCapture;

/// A machine: nodes have their node ids, clients numbers from [`FIRST_CLIENT_HOST`] on.
pub type HostId = u64;

/// Where the numbers of clients begin.
pub const FIRST_CLIENT_HOST: HostId = 1000;

/// The address of a node.
pub fn address(node: HostId) -> String {
    format!("10.0.{}.{}:7100", node / 250, node % 250 + 1)
}
