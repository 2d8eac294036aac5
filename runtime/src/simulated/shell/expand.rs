//! The expansion of words: variables, command substitution, arithmetic and field splitting.

use super::{
    Flow, MAX_TEXT_BYTES, Shell, Sink,
    parse::{Part, Word, is_name},
};
use std::mem::replace;

impl Shell {
    /// Expands words to the arguments of a command.
    pub(super) async fn fields(&mut self, words: &[Word]) -> Flow<Vec<String>> {
        let (mut fields, mut bytes) = (Vec::new(), 0);
        for word in words {
            let mut field: Option<String> = None;
            for (part, quoted) in word {
                let text = self.part(part, &mut bytes).await?;
                if *quoted || matches!(part, Part::Text(_)) {
                    field.get_or_insert_default().push_str(&text);
                    continue;
                }
                for c in text.chars() {
                    match c {
                        ' ' | '\t' | '\n' => fields.extend(field.take()),
                        c => field.get_or_insert_default().push(c),
                    }
                }
            }
            fields.extend(field);
        }
        Ok(fields)
    }

    /// Expands a word that is not split, such as the value of a variable.
    pub(super) async fn joined(&mut self, word: &Word) -> Flow<String> {
        let (mut text, mut bytes) = (String::new(), 0);
        for (part, _) in word {
            text += &self.part(part, &mut bytes).await?;
        }
        Ok(text)
    }

    /// Expands one part, and adds its size to `bytes`.
    async fn part(&mut self, part: &Part, bytes: &mut usize) -> Flow<String> {
        let text = match part {
            Part::Text(text) => text.clone(),
            Part::Variable(name, default) => match self.variable(name) {
                value if value.is_empty() => default.clone(),
                value => value,
            },
            Part::Substitution(script) => {
                let stdout = replace(&mut self.stdout, Sink::buffer());
                let flow = self.subshell(script).await;
                let output = replace(&mut self.stdout, stdout).take();
                self.status = flow?;
                let output = String::from_utf8_lossy(&output);
                output.trim_end_matches('\n').to_owned()
            }
            Part::Arithmetic(terms) => match self.arithmetic(terms) {
                Some(number) => number.to_string(),
                None => return self.abort("arithmetic error").await,
            },
        };
        *bytes += text.len();
        if *bytes > MAX_TEXT_BYTES {
            self.abort("argument list too long").await
        } else {
            Ok(text)
        }
    }

    /// Returns the value of a variable, which is empty if it is not set.
    pub(super) fn variable(&self, name: &str) -> String {
        let value = match (name, name.parse::<usize>()) {
            ("?", _) => return self.status.to_string(),
            (_, Ok(index)) => self.scope.arguments.get(index),
            _ => self.scope.variables.get(name).map(|(value, _)| value),
        };
        value.cloned().unwrap_or_default()
    }

    fn arithmetic(&self, terms: &[(char, String)]) -> Option<i64> {
        let (mut sum, mut product) = (0i64, 0i64);
        for (operator, operand) in terms {
            let text = match operand.strip_prefix('$') {
                Some(name) => self.variable(name),
                None if is_name(operand) => self.variable(operand),
                None => operand.clone(),
            };
            let value: i64 = if text.is_empty() {
                0
            } else {
                text.parse().ok()?
            };
            (sum, product) = match operator {
                '+' => (sum.checked_add(product)?, value),
                '-' => (sum.checked_add(product)?, value.checked_neg()?),
                '*' => (sum, product.checked_mul(value)?),
                '/' => (sum, product.checked_div(value)?),
                _ => (sum, product.checked_rem(value)?),
            };
        }
        sum.checked_add(product)
    }
}
