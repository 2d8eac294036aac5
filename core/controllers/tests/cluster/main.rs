//! Integration tests of the controllers against an in-process API server, in virtual time.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub, reason = "tests")]

mod accounts;
mod attachments;
mod autoscaling;
mod budgets;
mod cascading_deletion;
mod endpoints;
mod expiry;
mod faults;
mod harness;
mod local_path;
mod nodes;
mod outages;
mod ownership;
mod proportion;
mod quotas;
mod reclaiming;
mod storage;
mod timing;
mod workload_faults;
mod workloads;
