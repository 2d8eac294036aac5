//! Tests of `luthier::testing`, through its public API.

mod admin;
mod applying;
mod building;
mod containers;
mod faults;
mod fixtures;
mod hosts;
mod kit;
mod nodes;
mod real_time;
mod scale;
mod waiting;
