//! Tests of both ends.

mod node;
mod protocol;
mod serve;
