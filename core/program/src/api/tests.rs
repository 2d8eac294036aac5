//! Tests of the API of a real server on loopback.

mod bounds;
mod collections;
mod fixture;
mod places;
mod rights;
mod streams;
