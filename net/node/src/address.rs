//! The machine's address: a [`Survey`] reads the links and routes, a [`Follower`] chooses among
//! them, a [`Tracker`] repeats that for each of a node's addresses, and a [`Latest`] passes the
//! choice on.

mod external;
mod follower;
mod latest;
mod survey;
mod tracker;

pub use external::check_external;
pub use follower::Follower;
pub use latest::Latest;
pub use survey::Survey;
pub use tracker::{Servers, Tracker, TrackerOptions};
