//! Deprecated aliases for renamed public items.

#[deprecated(since = "0.1.0", note = "renamed to `ControllerContext`")]
#[doc(hidden)]
pub type Parts = crate::ControllerContext;

#[cfg(test)]
mod tests {
    #[test]
    #[allow(deprecated)]
    fn old_names_refer_to_the_renamed_items() {
        let _: fn(&mut luthier_core::Runner, &crate::Parts) = crate::register;
        let _: fn(_, _, _) -> crate::ControllerContext = crate::Parts::new;
    }
}
