//! The remedy for an operation that was denied, by the rights of this process.

use luthier_env::{Right, Rights};

/// Returns how to gain `right`, if it is missing, and then the `alternative` that needs none.
pub(crate) fn remedy(rights: Rights, right: Right, alternative: &str) -> String {
    match rights.require(right) {
        Ok(()) => alternative.to_owned(),
        Err(missing) if rights.is_root() => format!("give the process {missing}, or {alternative}"),
        Err(_) => format!("use sudo, or {alternative}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sudo_is_advised_only_to_a_user_who_is_not_root() {
        let remedy =
            |is_root, held: &[Right]| remedy(Rights::of(is_root, held), Right::AllFiles, "move");
        assert_eq!(remedy(false, &[]), "use sudo, or move");
        assert!(remedy(true, &[]).starts_with("give the process CAP_DAC_OVERRIDE"));
        assert_eq!(remedy(true, &[Right::AllFiles]), "move");
    }
}
