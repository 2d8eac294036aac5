//! The HTTP layer: connections, flow control, content negotiation and dispatch.

mod accept;
mod body;
mod connection;
mod execute;
mod flow;
mod handle;
mod mount;
mod receive;
mod response;
mod serve;
pub(crate) mod websocket;

pub use accept::{Format, Media, Shape};
pub use mount::Mount;
pub use response::ApiResponse;

#[allow(deprecated)]
#[doc(hidden)]
pub use crate::compat::Answer;
pub use body::Body;

pub(crate) use accept::{Offer, choices, header_items};
pub(crate) use flow::{Charge, Flow};
pub(crate) use handle::handle;
pub(crate) use serve::serve;

#[cfg(test)]
mod flow_tests;
#[cfg(test)]
mod tests;
