//! Integration tests of the history checkers and the report page.

mod negative;
mod report;
mod small;
mod speed;
