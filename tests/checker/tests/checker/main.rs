//! Tests of the history checkers, the invariants and the report page.

mod byte_string;
mod differential;
mod etcd;
mod handwritten;
mod invariants;
mod negative;
mod offline;
mod read;
mod report;
mod sometimes;
mod speed;
mod txn;
mod undecided;
