//! The built-in implementations of the traits in [`extend`](crate::extend).

pub(crate) mod access;
pub(crate) mod admission;
pub(crate) mod aggregation;
pub(crate) mod audit;
pub mod authentication;
pub(crate) mod authorization;
pub(crate) mod computed;
pub(crate) mod delegation;
pub(crate) mod fairness;
pub(crate) mod resource_metrics;
