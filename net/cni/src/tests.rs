//! Tests of both ends.

mod faults;
mod lab;
mod protocol;
mod reference;
mod serve;
