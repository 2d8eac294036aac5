//! The grammars of label and field selectors.
//!
//! Sources: `k8s.io/apimachinery/pkg/labels/selector.go` and
//! `k8s.io/apimachinery/pkg/fields/selector.go`.

use super::{Operator, Requirement};
use luthier_apimachinery::name;

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Word(String),
    Symbol(&'static str),
    End,
}

const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];
const SYMBOLS: [&str; 9] = ["!=", "==", "=", "!", "<", ">", "(", ")", ","];

impl Token {
    fn text(&self) -> &str {
        match self {
            Self::Word(w) => w,
            Self::Symbol(s) => s,
            Self::End => "",
        }
    }
}

fn tokens(text: &str) -> Vec<Token> {
    let mut rest = text.trim_start_matches(SPACES);
    let mut out = Vec::new();
    while !rest.is_empty() {
        let token = if let Some(s) = SYMBOLS.iter().find(|s| rest.starts_with(**s)) {
            rest = &rest[s.len()..];
            Token::Symbol(s)
        } else {
            let special = |c: char| SPACES.contains(&c) || "=!(),<>".contains(c);
            let end = rest.find(special).unwrap_or(rest.len());
            let (word, after) = rest.split_at(end);
            rest = after;
            Token::Word(word.to_owned())
        };
        out.push(token);
        rest = rest.trim_start_matches(SPACES);
    }
    out.push(Token::End);
    out
}

struct Parser {
    tokens: Vec<Token>,
    at: usize,
}

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.at.min(self.tokens.len() - 1)]
    }

    fn take(&mut self) -> Token {
        let token = self.peek().clone();
        self.at += 1;
        token
    }

    fn requirement(&mut self) -> Result<Requirement, String> {
        let mut token = self.take();
        let negated = token == Token::Symbol("!");
        if negated {
            token = self.take();
        }
        let Token::Word(key) = token else {
            return Err(format!("found '{}', expected: identifier", token.text()));
        };
        if let Some(why) = bad_key(&key) {
            return Err(why);
        }
        if let (true, _) | (_, Token::End | Token::Symbol(",")) = (negated, self.peek()) {
            let is = if negated {
                Operator::DoesNotExist
            } else {
                Operator::Exists
            };
            return Ok(Requirement {
                key,
                is,
                values: Vec::new(),
            });
        }
        let operator = self.take();
        let (is, values) = match operator.text() {
            "in" => (Operator::In, self.values()?),
            "notin" => (Operator::NotIn, self.values()?),
            "=" | "==" => (Operator::Equals, self.value()?),
            "!=" => (Operator::NotIn, self.value()?),
            ">" => (Operator::Greater, self.value()?),
            "<" => (Operator::Less, self.value()?),
            other => {
                let known = "in, notin, =, ==, !=, gt, lt";
                return Err(format!("found '{other}', expected: {known}"));
            }
        };
        if let Operator::Greater | Operator::Less = is
            && let Some(v) = values.iter().find(|v| v.parse::<i64>().is_err())
        {
            return Err(format!(
                "values[0]: Invalid value: \"{v}\": for 'Gt', 'Lt' operators, the value must be an integer"
            ));
        }
        if let Some((i, why)) = values
            .iter()
            .enumerate()
            .find_map(|(i, v)| Some((i, bad_value(v)?)))
        {
            return Err(format!(
                "values[{i}][{key}]: Invalid value: \"{}\": {why}",
                values[i]
            ));
        }
        Ok(Requirement { key, is, values })
    }

    fn value(&mut self) -> Result<Vec<String>, String> {
        match self.peek() {
            Token::End | Token::Symbol(",") => Ok(vec![String::new()]),
            Token::Word(_) => Ok(vec![self.take().text().to_owned()]),
            other => Err(format!("found '{}', expected: identifier", other.text())),
        }
    }

    fn values(&mut self) -> Result<Vec<String>, String> {
        let open = self.take();
        if open != Token::Symbol("(") {
            return Err(format!("found '{}' expected: '('", open.text()));
        }
        let mut all = Vec::new();
        loop {
            all.push(match self.peek() {
                Token::Word(_) => self.take().text().to_owned(),
                Token::Symbol("," | ")") => String::new(),
                other => {
                    let symbols = if all.is_empty() { "',', ')'" } else { "','," };
                    return Err(format!(
                        "found '{}', expected: {symbols} or identifier",
                        other.text()
                    ));
                }
            });
            match self.take() {
                Token::Symbol(",") => {}
                Token::Symbol(")") => break,
                other => return Err(format!("found '{}', expected: ',' or ')'", other.text())),
            }
        }
        all.sort();
        all.dedup();
        Ok(all)
    }
}

pub(super) fn parse_labels(text: &str) -> Result<Vec<Requirement>, String> {
    let mut parser = Parser {
        tokens: tokens(text),
        at: 0,
    };
    let mut all = Vec::new();
    loop {
        match parser.peek() {
            Token::End => return Ok(all),
            Token::Word(_) | Token::Symbol("!") => {}
            other => {
                let found = other.text();
                return Err(format!(
                    "found '{found}', expected: !, identifier, or 'end of string'"
                ));
            }
        }
        let requirement = parser.requirement();
        all.push(requirement.map_err(|e| format!("unable to parse requirement: {e}"))?);
        match parser.take() {
            Token::End => return Ok(all),
            Token::Symbol(",") => match parser.peek() {
                Token::Word(_) | Token::Symbol("!") => {}
                other => {
                    let found = other.text();
                    return Err(format!("found '{found}', expected: identifier after ','"));
                }
            },
            other => {
                let found = other.text();
                return Err(format!("found '{found}', expected: ',' or 'end of string'"));
            }
        }
    }
}

fn bad_key(key: &str) -> Option<String> {
    let why = joined(name::qualified(key))?;
    Some(format!("<nil>: Invalid value: \"{key}\": {why}"))
}

fn bad_value(value: &str) -> Option<String> {
    joined(name::label_value(value))
}

fn joined(faults: name::Faults) -> Option<String> {
    (!faults.is_empty()).then(|| faults.join("; "))
}

pub(super) fn parse_fields(text: &str) -> Result<Vec<(String, bool, String)>, String> {
    let mut terms = vec![String::new()];
    let mut escaped = false;
    for c in text.chars() {
        if c == ',' && !escaped {
            terms.push(String::new());
            continue;
        }
        escaped = c == '\\' && !escaped;
        terms.last_mut().expect("never empty").push(c);
    }
    terms.sort();
    let mut all = Vec::new();
    for term in terms.iter().filter(|t| !t.is_empty()) {
        let found = term.char_indices().find_map(|(i, _)| {
            ["!=", "==", "="]
                .map(|op| (i, op))
                .into_iter()
                .find(|(i, op)| term[*i..].starts_with(op))
        });
        let Some((i, op)) = found else {
            return Err(format!(
                "invalid selector: '{text}'; can't understand '{term}'"
            ));
        };
        let name = &term[..i];
        let value = &term[i + op.len()..];
        let value = unescape(value)?;
        if name.is_empty() && value.is_empty() {
            continue;
        }
        all.push((name.to_owned(), op != "!=", value));
    }
    Ok(all)
}

fn unescape(value: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(c @ ('\\' | ',' | '=')) => out.push(c),
                other => {
                    let sequence: String = std::iter::once('\\').chain(other).collect();
                    return Err(format!(
                        "invalid field selector: invalid escape sequence: {sequence}"
                    ));
                }
            },
            ',' | '=' => {
                let code = c as u32;
                return Err(format!(
                    "invalid field selector: unescaped character in value: {code}"
                ));
            }
            c => out.push(c),
        }
    }
    Ok(out)
}
