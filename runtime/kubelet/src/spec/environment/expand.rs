//! Expansion of `$(NAME)` references, with a size limit.
//!
//! Source: `third_party/forked/golang/expansion/expand.go`.

use super::ConfigError;
use std::cell::Cell;

/// The maximum size of the arguments and environment that Linux passes to a program.
const MAX_BYTES: usize = 6 << 20;

/// The bytes that a container's variables or arguments have used. References multiply sizes: forty
/// variables that each repeat the one before would take a terabyte.
#[derive(Debug, Default)]
pub(crate) struct Budget(Cell<usize>);

impl Budget {
    pub(super) fn spend(&self, bytes: usize) -> Result<(), ConfigError> {
        self.0.set(self.0.get().saturating_add(bytes));
        if self.0.get() <= MAX_BYTES {
            Ok(())
        } else {
            Err(ConfigError(format!(
                "the container's env, envFrom, command or args exceed {} MiB once expanded",
                MAX_BYTES >> 20
            )))
        }
    }

    /// Expands `text` as [`expand`] does, and charges each value to the budget.
    pub(crate) fn expand<'v>(
        &self,
        text: &str,
        value_of: impl Fn(&str) -> Option<&'v str>,
    ) -> Result<String, ConfigError> {
        let paid = |name: &str| value_of(name).filter(|value| self.spend(value.len()).is_ok());
        let text = expand(text, |name| paid(name).map(str::to_owned));
        self.spend(0).map(|()| text)
    }
}

/// Replaces each `$(NAME)` with its value. `$$` becomes `$`, and a reference without a value is
/// left unchanged.
fn expand(text: &str, value_of: impl Fn(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    // Without this, many `$(` that are never closed would each be searched to the end.
    let unclosed = text.len() - text.rfind(')').map_or(0, |at| at + 1);
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) = rest
            .strip_prefix('(')
            .filter(|r| r.len() > unclosed)
            .and_then(|r| r.split_once(')'))
        {
            match value_of(name) {
                Some(value) => out.push_str(&value),
                None => {
                    out.push_str("$(");
                    out.push_str(name);
                    out.push(')');
                }
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::expand;

    #[test]
    fn references_are_replaced_and_escapes_are_not() {
        for (text, expected) in [
            ("$(A)", "1"),
            ("x$(A)y$(B)", "x1y2"),
            ("$$(A)", "$(A)"),
            ("$$$(A)", "$1"),
            ("$(C)", "$(C)"),
            ("$(A", "$(A"),
            ("$A $", "$A $"),
            ("$()", "$()"),
            ("$($(A))", "$($(A))"),
            ("ä$(A)ö", "ä1ö"),
        ] {
            let got = expand(text, |name| match name {
                "A" => Some("1".into()),
                "B" => Some("2".into()),
                _ => None,
            });
            assert_eq!(got, expected, "{text}");
        }
    }
}
