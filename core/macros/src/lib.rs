//! Attribute macros that Luthier's crates use internally. A program needs none of them.

mod async_impl;

use proc_macro::TokenStream;

/// Implements a trait of `#[async_trait]` as that attribute would, but compiles faster.
///
/// `#[async_trait]` boxes each future in a method that has bounds on its lifetimes. Under such
/// bounds rustc does not cache that a type is `Send`, and proves it again for every value that the
/// future holds. A `Pod` consists of hundreds of types. This attribute boxes the future in an
/// inherent method without bounds, where the cache applies.
///
/// # Assumptions
/// The implementing type belongs to the calling crate, and has no lifetime parameter. Each async
/// method takes `self` by reference, has no generic parameters, and names no associated type as
/// `Self::Name`. Otherwise the code does not compile, and needs `#[async_trait]`.
#[proc_macro_attribute]
pub fn async_impl(_: TokenStream, item: TokenStream) -> TokenStream {
    match syn::parse(item).and_then(async_impl::expand) {
        Ok(expanded) => expanded,
        Err(error) => error.into_compile_error().into(),
    }
}
