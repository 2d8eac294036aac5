//! Tests that need openssl or the system's CA bundle.

#![cfg(test)]

mod certificates;
mod token_keys;
