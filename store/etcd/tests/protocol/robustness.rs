//! A test for each fault in the track record of etcd's robustness suite. `docs/store-testing.md` says which is for which.

mod cluster;
mod crashes;
mod members;
mod watches;

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;
