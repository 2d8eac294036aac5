//! The wire: what is asked for, who answers, and how it is written.

mod accept;
mod answer;
mod body;
mod connection;
mod execute;
mod flow;
mod handle;
mod receive;
mod serve;
pub(crate) mod websocket;

pub use accept::{Format, Media, Shape};
pub use answer::Answer;
pub use body::Body;

pub(crate) use accept::{Offer, choices, header_items};
pub(crate) use flow::{Charge, Flow};
pub(crate) use handle::handle;
pub(crate) use serve::serve;

#[cfg(test)]
mod flow_tests;
#[cfg(test)]
mod tests;
