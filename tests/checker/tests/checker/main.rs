//! Integration tests of the history checkers and the report page.

mod handwritten;
mod negative;
mod report;
mod speed;
mod txn;
