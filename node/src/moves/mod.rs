//! What this node knows of moves beyond the replicated state, and how fast it lets them go.
//!
//! * `progress`: speed, retries, the last error, the pause, of each move whose new owner is led from here; and the last moves that ended
//!   here. It is memory for people: nothing is decided by it, a restart forgets it, and a new leader counts from where it took the
//!   move up. (Replicated, it would put clock readings of leaders into every replica's state, for nobody but people.)
//! * `pace`: how many shards are pulled at a time, how many bytes a second, and how much a move yields to clients.
//! * `pieces`: whether clients were at work since a shard's last piece, and how long it took.
//! * `ahead`: pieces asked for before their turn. `landing`: writes that follow the last one into the log.
//! * `brake`: the other side. Writers of a shard that a move cannot catch up with are slowed down, gently and within bounds.

mod ahead;
mod brake;
mod landing;
mod pace;
mod pieces;
mod progress;

pub use ahead::Ahead;
pub use brake::Brake;
pub use landing::Landings;
pub use pace::{Pace, Slot};
pub use pieces::Pieces;
pub use progress::{DELETING, Key, Moves, STEPS};
