//! A crate of the sample, which only rustdoc reads. Its listing is `part.txt`.

use std::{
    collections::{BTreeMap, HashMap},
    fmt, io,
    pin::Pin,
    sync::Arc,
    time::Duration,
};

pub use compat::*;
pub use detail::{Entry, Error};
pub use globbed::*;

pub const MAX_BYTES: usize = 1024;
pub static NAMES: [&str; 2] = ["a", "b"];
pub type Table<V = ()> = BTreeMap<String, (V,)>;

mod detail {
    /// A value with its key.
    #[derive(Clone, Debug)]
    #[non_exhaustive]
    pub struct Entry<T: Send> {
        pub value: T,
        #[doc(hidden)]
        pub revision: u64,
        pub(crate) cached: bool,
    }

    #[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq, PartialOrd, Ord)]
    pub struct Error;

    pub struct Unnamed(pub u8, u8);

    impl Unnamed {
        pub fn next(&self) -> Option<Farther> {
            None
        }
    }

    #[derive(Clone)]
    pub enum Farther {}

    pub trait Sealed {}

    impl Sealed for u8 {}

    #[derive(Debug)]
    pub struct Unreachable;

    pub(crate) struct Private;

    pub(crate) type Alias = u8;
}

mod globbed {
    pub use super::*;

    pub struct Id(pub u64);
    pub const MAX_BYTES: u8 = 0;
}

mod compat {
    #[deprecated]
    #[doc(hidden)]
    pub type Item<T> = super::Entry<T>;
    #[doc(hidden)]
    pub use super::Kind as Class;
}

pub mod journal {
    pub use super::Entry;

    pub struct Error {
        pub source: std::io::Error,
    }
}

#[doc(hidden)]
pub mod kit {
    pub unsafe extern "C" fn hook(_: *const u8, _: *mut u8, _: fn(&str) -> bool) -> ! {
        loop {}
    }
}

#[non_exhaustive]
#[repr(u8)]
pub enum Kind {
    Absent = 1,
    Wrapped(Box<dyn std::error::Error + Send + 'static>),
    #[non_exhaustive]
    Late {
        by: Duration,
    },
    #[deprecated]
    Old,
}

pub trait Store: Send + Sync {
    fn get<'life0, 'async_trait>(
        &'life0 self,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'async_trait>>
    where
        'life0: 'async_trait,
        Self: 'async_trait;

    fn close(self: Arc<Self>) {}
}

pub trait Codec: detail::Sealed {
    const NAME: &str;
    type Output<'a>: fmt::Display;

    fn decode<'a, const N: usize>(bytes: &'a mut [u8; N]) -> Self::Output<'a>;
}

impl<T: Send> Entry<T> {
    pub const fn new(value: T) -> Self {
        loop {}
    }

    pub async fn map<F>(&mut self, _: F, _: impl Into<String>) -> impl Iterator<Item = T>
    where
        F: for<'a> Fn(&'a [T]) -> Option<&'a T>,
    {
        None.into_iter()
    }

    fn helper(&self) {}
}

impl Error {
    pub const RETRIES: u32 = 3;

    #[deprecated]
    pub fn unnamed(self, _: HashMap<detail::Alias, Table>) -> detail::Unnamed {
        loop {}
    }
}

impl<T: Store + ?Sized> Store for Arc<T> {
    fn get<'life0, 'async_trait>(
        &'life0 self,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'async_trait>>
    where
        'life0: 'async_trait,
        Self: 'async_trait,
    {
        loop {}
    }
}

impl Iterator for Id {
    type Item = <u8 as std::ops::Add>::Output;

    fn next(&mut self) -> Option<u8> {
        None
    }
}

impl From<Error> for io::Error {
    fn from(_: Error) -> Self {
        loop {}
    }
}

impl From<detail::Unreachable> for Error {
    fn from(_: detail::Unreachable) -> Self {
        Error
    }
}

impl From<Vec<detail::Private>> for Error {
    fn from(_: Vec<detail::Private>) -> Self {
        Error
    }
}

#[macro_export]
macro_rules! select {
    () => {};
    (struct $name:ident { $($field:ident),* }) => {
        pub struct $name {
            $(pub $field: u8),*
        }
    };
}

select!(struct Generated { field });
