//! One test per bug in the track record of etcd's robustness suite, as listed in
//! `docs/internals/store-testing.md`.

mod cluster;
mod crashes;
mod members;
mod watches;

type Fallible<T = ()> = Result<T, Box<dyn std::error::Error>>;
