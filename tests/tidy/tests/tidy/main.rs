//! Checks what the compiler and clippy do not, by reading the repository's manifests, sources and pages.
//!
//! * `dependencies`: the crate graph is the one in `wiki/Architecture.md`.
//! * `sources`: no shared source files, one integration-test binary per crate, no oversized files.
//! * `pages`: the paths and links in the documentation exist.
//! * `platform`: the product makes Linux-only calls in one module.
//! * `redis_folders`: each folder of the Redis crate uses only those below it.
//! * `events`: the documentation lists every event that nodes log.
//! * `tiers`: no test skips itself, and no module is left out of `make test` by accident.
//!
//! Each scanner has a negative test: a fixture that it must reject.

mod bootstrap;
mod dependencies;
mod events;
mod pages;
mod platform;
mod redis_folders;
mod repo;
mod sources;
mod tiers;
