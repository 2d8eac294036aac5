//! The HTTP API with curl, and the status page in headless Chromium.
#![allow(clippy::unwrap_used, reason = "tests")]

mod curl;
mod fleet;
mod page;
mod postgres;
#[allow(dead_code, reason = "the tests of the commands use the rest")]
#[path = "../commands/sandbox.rs"]
mod sandbox;
