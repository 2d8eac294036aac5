//! The HTTP layer: connections, the filters that every request passes, and the paths that name no
//! resource.

mod client;
mod coalesce;
mod connection;
mod deadline;
mod discovery;
mod execute;
mod flow;
mod handle;
mod metrics;
mod mount;
pub(crate) mod openapi;
mod paths;
mod position;
mod receive;
pub(crate) mod render;
mod reports;
mod revocable;
mod route;
mod router;
mod serve;
mod service;
mod span;
mod tunnel;
mod warnings;
mod yielding;

pub use crate::response::{ApiResponse, Body, Format, Media, Shape};
pub use mount::{ClientAddress, Mount};
pub use service::ApiService;

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::Answer;

pub(crate) use client::{client, client_with};
pub(crate) use metrics::MetricsSource;
pub(crate) use reports::Reports;
pub(crate) use router::{Router, Settings};
pub(crate) use serve::serve;

#[cfg(test)]
mod flow_tests;
