//! A crate of the sample, which only rustdoc reads. Its listing is `macros.txt`.

use proc_macro::TokenStream;

#[proc_macro_attribute]
pub fn builder(_: TokenStream, item: TokenStream) -> TokenStream {
    item
}

#[proc_macro_derive(Record, attributes(key))]
pub fn record(_: TokenStream) -> TokenStream {
    TokenStream::new()
}

#[proc_macro]
pub fn query(input: TokenStream) -> TokenStream {
    input
}
