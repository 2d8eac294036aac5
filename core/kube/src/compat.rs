//! Deprecated aliases for renamed items.

#[deprecated(since = "0.1.0", note = "renamed to `ParsedQuantity`")]
#[doc(hidden)]
pub type Amount = crate::ParsedQuantity;

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    #[test]
    fn old_names_refer_to_the_new_types() {
        let _: Option<crate::ParsedQuantity> = None::<crate::Amount>;
    }
}
