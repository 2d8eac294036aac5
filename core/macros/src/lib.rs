//! Attribute macros that Luthier's crates use internally. A program needs none of them.

mod async_impl;
mod boxing;
mod compiled_once;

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

/// Compiles the body of an async function in its own crate, and not in each crate that awaits it.
///
/// rustc generates the code of an `async fn` where its future is polled, together with that of
/// everything that it awaits. So a program that starts a cluster would compile the whole start-up
/// after each edit. This attribute puts the body behind a boxed future, for one allocation a call.
///
/// An associated function without a receiver needs `#[compiled_once(Self)]`.
///
/// # Guarantees
/// The signature stays as written, and nothing runs before the first poll. The future is `Send`,
/// `Sync` and unwind safe if the arguments are.
///
/// # Assumptions
/// The body's future is `Send`, and the only generic arguments are `impl AsRef<T>` and
/// `impl Into<T>`. Otherwise the code does not compile. A method of a generic type gains nothing.
#[proc_macro_attribute]
pub fn compiled_once(owner: TokenStream, item: TokenStream) -> TokenStream {
    let owner = syn::parse_macro_input!(owner);
    let function = syn::parse_macro_input!(item);
    compiled_once::expand(owner, function).unwrap_or_else(|error| error.into_compile_error().into())
}
