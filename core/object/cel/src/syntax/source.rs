//! Parses an expression with the `cel` crate, within bounds that its parser lacks.

use crate::error::Issue;
use cel::{
    common::ast::{IdedExpr, SourceInfo},
    parser::{
        ParseErrors, PrattParser,
        pratt_parser::{Lexer, TokenKind},
    },
};
use std::sync::Arc;

/// The longest source, as in cel-go.
const MAX_SOURCE_CHARS: usize = 100_000;
/// The deepest expression. Parsing, checking and evaluation recurse.
pub(super) const MAX_DEPTH: usize = 100;

pub(super) fn parse(source: &str) -> Result<IdedExpr, Vec<Issue>> {
    let size = source.chars().count();
    if size > MAX_SOURCE_CHARS {
        let message = format!(
            "expression code point size exceeds limit: size: {size}, limit {MAX_SOURCE_CHARS}"
        );
        return Err(vec![Issue { offset: 0, message }]);
    }
    check_tokens(source).map_err(|(offset, message)| vec![Issue { offset, message }])?;
    run_parser(source).map_err(|failure| {
        let issues = failure.errors.into_iter().map(|error| {
            let [line, column] = [error.pos.0, error.pos.1].map(|n| (n - 1).max(0) as usize);
            let start: usize = source.split_inclusive('\n').take(line).map(str::len).sum();
            let is_grammar = error.msg.trim_start_matches("un").starts_with("expected");
            let class = if is_grammar { "Syntax error: " } else { "" };
            Issue {
                offset: start + column,
                message: format!("{class}{}", error.msg),
            }
        });
        issues.collect()
    })
}

fn run_parser(source: &str) -> Result<IdedExpr, ParseErrors> {
    PrattParser::new()
        .enable_optional_syntax(true)
        .parse(source)
}

pub(super) fn too_deep() -> String {
    format!("expression recursion limit exceeded: {MAX_DEPTH}")
}

/// The levels that the operators between two brackets add to the syntax tree.
#[derive(Default)]
struct Levels {
    conditionals: usize,
    operators: usize,
    operand: usize,
    deepest_operand: usize,
    deepest: usize,
}

/// Rejects bad tokens and long chains of operators. The parser bounds only brackets, and a chain
/// such as `a ? b : c ? …` would overflow its stack.
fn check_tokens(source: &str) -> Result<(), (usize, String)> {
    use TokenKind::*;
    let mut lexer = Lexer::new(source);
    let mut outer = Vec::new();
    let mut levels = Levels::default();
    let mut previous = TokEnd;
    loop {
        let token = lexer.lex();
        match token.kind {
            TokEnd => return Ok(()),
            TokWhitespace | TokComment => continue,
            TokError => {
                let text = &source
                    [source.floor_char_boundary(token.start)..source.ceil_char_boundary(token.end)];
                return Err((
                    token.start,
                    format!("Syntax error: token recognition error at: '{text}'"),
                ));
            }
            TokLeftParen | TokLeftBracket | TokLeftBrace => outer.push(std::mem::take(&mut levels)),
            TokRightParen | TokRightBracket | TokRightBrace => {
                let inner = std::mem::replace(&mut levels, outer.pop().unwrap_or_default());
                levels.operand = levels.operand.max(inner.deepest) + 1;
            }
            TokComma => {
                levels = Levels {
                    deepest: levels.deepest,
                    ..Levels::default()
                }
            }
            TokDot | TokExclamation => levels.operand += 1,
            TokQuestion if matches!(previous, TokDot | TokLeftBracket) => {}
            TokQuestion | TokColon | TokLogicalAnd | TokLogicalOr => {
                let conditionals = levels.conditionals + usize::from(token.kind == TokQuestion);
                levels = Levels {
                    conditionals,
                    deepest: levels.deepest,
                    ..Levels::default()
                };
            }
            TokNull | TokFalse | TokTrue | TokReservedWord | TokInt | TokUint | TokFloat
            | TokString | TokBytes | TokIdent => {}
            _ => (levels.operators, levels.operand) = (levels.operators + 1, 0),
        }
        previous = token.kind;
        levels.deepest_operand = levels.deepest_operand.max(levels.operand);
        levels.deepest = levels
            .deepest
            .max(levels.conditionals + levels.operators + levels.deepest_operand);
        // Brackets that are never closed count too.
        let open: usize = outer
            .iter()
            .map(|levels| 1 + levels.conditionals + levels.operators)
            .sum();
        if open + levels.deepest > MAX_DEPTH {
            return Err((token.start, too_deep()));
        }
    }
}

/// The places of the nodes of a source that parses.
pub(super) struct Positions<'a>(&'a str, Arc<SourceInfo>);

impl<'a> Positions<'a> {
    pub(super) fn new(source: &'a str) -> Self {
        // The parser returns the offsets of its nodes only with an error.
        let failure = run_parser(&format!("{source}\n)")).err();
        let offsets = failure.and_then(|mut failure| failure.errors.pop()?.source_info);
        Self(source, offsets.unwrap_or_default())
    }

    pub(super) fn offset(&self, id: u64) -> usize {
        self.1
            .offset_for(id)
            .map_or(0, |(start, _)| opening_bracket(self.0, start as usize))
    }
}

/// Moves an offset from the name of a function or type to its bracket, where cel-go points.
fn opening_bracket(source: &str, offset: usize) -> usize {
    let text = source.get(offset..).unwrap_or_default();
    let name = text.trim_start_matches('.');
    let rest = name.trim_start_matches(|c: char| c == '_' || c.is_ascii_alphanumeric());
    let is_name = !matches!(&name[..name.len() - rest.len()], "" | "in");
    let rest = rest.trim_start();
    if is_name && rest.starts_with(['(', '{']) {
        source.len() - rest.len()
    } else {
        offset
    }
}
