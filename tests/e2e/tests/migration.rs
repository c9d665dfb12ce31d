//! Cloud migrations of real processes to a real S3 server and back, from the command line. Without SeaweedFS the tests
//! say that they did not run.
//!
//! Not checked here: what the files hold (`flotilla migration verify --deep` does, and is itself tested in `backup/tests`), and
//! faults of single requests to the store (`backup/tests/upload.rs`).

#[path = "migration/bench.rs"]
mod bench;
#[path = "migration/cut.rs"]
mod cut;
#[path = "migration/doors.rs"]
mod doors;
#[path = "migration/flow.rs"]
mod flow;
#[path = "migration/freeze.rs"]
mod freeze;
#[path = "migration/gone.rs"]
mod gone;
#[path = "migration/lost.rs"]
mod lost;
#[path = "migration/refused.rs"]
mod refused;
#[path = "migration/restore.rs"]
mod restore;
#[path = "migration/resumed.rs"]
mod resumed;
#[path = "migration/stage.rs"]
mod stage;
#[path = "migration/store.rs"]
mod store;
#[path = "migration/told.rs"]
mod told;
