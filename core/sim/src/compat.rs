//! Deprecated aliases for renamed items.

#[deprecated(since = "0.1.0", note = "renamed to `Sim`")]
#[doc(hidden)]
pub type World = crate::Sim;

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    #[test]
    fn old_names_refer_to_the_new_types() {
        let _: Option<crate::Sim> = None::<crate::World>;
    }
}
