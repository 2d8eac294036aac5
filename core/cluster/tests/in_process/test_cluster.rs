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
mod owner_references;
mod readme;
mod real_time;
mod scale;
mod standard_objects;
mod tutorial;
mod waiting;
