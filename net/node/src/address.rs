//! The machine's address: a [`Survey`] reads the links and routes, a [`Follower`] chooses among
//! them, and a [`Latest`] passes the choice on.

mod follower;
mod latest;
mod survey;

pub use follower::Follower;
pub use latest::Latest;
pub use survey::Survey;
