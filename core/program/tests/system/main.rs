//! The status page, in headless Chromium.
#![allow(clippy::unwrap_used, reason = "tests")]

mod fleet;
mod page;
