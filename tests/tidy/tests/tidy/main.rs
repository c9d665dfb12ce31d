//! Checks what the compiler and clippy do not, by reading the repository's manifests, sources and pages.
//!
//! * `dependencies`: the crate graph is the one in `wiki/Architecture.md`.
//! * `sources`: no shared source files, one integration-test binary per crate, no oversized files.
//! * `pages`: the paths and links in the documentation exist.
//! * `citations`: so do the tests that it names, and the pages that messages and comments name.
//! * `platform`: the product makes Linux-only calls in one module.
//! * `redis_folders`: each folder of the Redis crate uses only those below it.
//! * `generated`: the tables of alerts and log events are current.
//! * `tiers`: no test skips itself, and no module is left out of `make test` by accident.
//!
//! Each scanner has a negative test: a fixture that it must reject.

mod bootstrap;
mod citations;
mod dependencies;
mod generated;
mod pages;
mod platform;
mod redis_folders;
mod repo;
mod sources;
mod tiers;
