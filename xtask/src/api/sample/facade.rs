//! A crate of the sample, which only rustdoc reads. Its listing is `facade.txt`.

pub use macros::{Record, builder};
pub use part as store;
pub use std::time::Duration;

pub mod door {
    pub use part::journal::*;
    #[doc(inline)]
    pub use part::{Error, Store, journal::Error as JournalError, select};

    pub fn open(store: &dyn Store) -> Result<part::Entry<u8>, part::journal::Error> {
        loop {}
    }
}

#[doc(hidden)]
pub use part::Kind::Absent;
