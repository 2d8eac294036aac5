//! The grammar of the shell.

use super::MAX_DEPTH;

pub(super) type Script = Vec<Step>;
/// The parts of a word, each with whether it is quoted.
pub(super) type Word = Vec<(Part, bool)>;

/// A pipeline.
pub(super) struct Step {
    pub(super) link: Link,
    pub(super) negated: bool,
    pub(super) commands: Vec<(Command, Vec<Redirect>)>,
}

/// The operator before a step: `;`, `&&` or `||`.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(super) enum Link {
    Then,
    And,
    Or,
}

pub(super) enum Command {
    Simple {
        assignments: Vec<(String, Word)>,
        words: Vec<Word>,
    },
    Group(Script),
    Subshell(Script),
    If(Script, Script, Script),
    For(String, Vec<Word>, Script),
    /// A `while` loop if true, or else an `until` loop.
    While(bool, Script, Script),
}

pub(super) enum Redirect {
    Input(Word),
    Output {
        stderr: bool,
        append: bool,
        file: Word,
    },
    Duplicate {
        stderr: bool,
        to_stderr: bool,
    },
}

pub(super) enum Part {
    Text(String),
    /// A name and its default.
    Variable(String, String),
    Substitution(Script),
    /// Each operand with the operator before it, which is `+` for the first.
    Arithmetic(Vec<(char, String)>),
}

pub(super) enum ParseError {
    /// The text ends inside a command.
    Incomplete,
    /// The text has this construct, which is unknown or misplaced.
    Unsupported(String),
}

type Parsed<T> = Result<T, ParseError>;

/// The reserved words that end a list of commands.
const CLOSERS: [&str; 7] = ["do", "done", "elif", "else", "fi", "then", "}"];

pub(super) fn parse(text: &str) -> Parsed<Script> {
    let mut parser = Parser {
        rest: text,
        depth: 0,
    };
    let script = parser.script()?;
    match parser.rest {
        "" => Ok(script),
        _ => Err(parser.unexpected()),
    }
}

pub(super) fn is_name(text: &str) -> bool {
    !text.is_empty() && !text.starts_with(|c: char| c.is_ascii_digit()) && text.chars().all(in_name)
}

pub(super) fn has_substitution(word: &Word) -> bool {
    word.iter()
        .any(|(part, _)| matches!(part, Part::Substitution(_)))
}

fn in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn ends_word(c: char) -> bool {
    " \t\n;&|<>()".contains(c)
}

struct Parser<'t> {
    rest: &'t str,
    depth: usize,
}

impl<'t> Parser<'t> {
    fn script(&mut self) -> Parsed<Script> {
        self.nested(|parser| {
            let (mut steps, mut link) = (Vec::new(), Link::Then);
            loop {
                parser.skip_lines();
                let is_closed = parser.rest.is_empty()
                    || parser.rest.starts_with(')')
                    || CLOSERS.contains(&parser.peek());
                if is_closed && link == Link::Then {
                    return Ok(steps);
                }
                steps.push(parser.step(link)?);
                link = if parser.eat("&&") {
                    Link::And
                } else if parser.eat("||") {
                    Link::Or
                } else if parser.eat(";") || parser.eat("\n") {
                    Link::Then
                } else {
                    return Ok(steps);
                };
            }
        })
    }

    fn nested<T>(&mut self, parse: impl FnOnce(&mut Self) -> Parsed<T>) -> Parsed<T> {
        if self.depth >= MAX_DEPTH {
            return Err(ParseError::Unsupported("such deep nesting".to_owned()));
        }
        self.depth += 1;
        let parsed = parse(self);
        self.depth -= 1;
        parsed
    }

    fn step(&mut self, link: Link) -> Parsed<Step> {
        let negated = self.keyword("!");
        let mut commands = vec![self.command()?];
        while !self.rest.starts_with("||") && self.eat("|") {
            self.skip_lines();
            commands.push(self.command()?);
        }
        Ok(Step {
            link,
            negated,
            commands,
        })
    }

    fn command(&mut self) -> Parsed<(Command, Vec<Redirect>)> {
        let mut redirects = Vec::new();
        let command = if self.eat("(") {
            Command::Subshell(self.body(")")?)
        } else if self.keyword("{") {
            Command::Group(self.body("}")?)
        } else if self.keyword("if") {
            self.conditional()?
        } else if self.keyword("while") {
            Command::While(true, self.body("do")?, self.body("done")?)
        } else if self.keyword("until") {
            Command::While(false, self.body("do")?, self.body("done")?)
        } else if self.keyword("for") {
            self.for_loop()?
        } else {
            self.simple(&mut redirects)?
        };
        while let Some(redirect) = self.redirect()? {
            redirects.push(redirect);
        }
        Ok((command, redirects))
    }

    /// Parses at least one command, and the word that closes the list.
    fn body(&mut self, closer: &str) -> Parsed<Script> {
        let script = self.script()?;
        if !script.is_empty() && (self.keyword(closer) || (closer == ")" && self.eat(closer))) {
            Ok(script)
        } else {
            Err(self.unexpected())
        }
    }

    fn conditional(&mut self) -> Parsed<Command> {
        let (condition, then) = (self.body("then")?, self.script()?);
        let otherwise = if self.keyword("elif") {
            vec![Step {
                link: Link::Then,
                negated: false,
                commands: vec![(self.nested(Self::conditional)?, Vec::new())],
            }]
        } else if self.keyword("else") {
            self.body("fi")?
        } else if self.keyword("fi") {
            Vec::new()
        } else {
            return Err(self.unexpected());
        };
        Ok(Command::If(condition, then, otherwise))
    }

    fn for_loop(&mut self) -> Parsed<Command> {
        let name = self.peek();
        if !(is_name(name) && self.keyword(name) && self.keyword("in")) {
            return Err(self.unexpected());
        }
        let mut words = Vec::new();
        while self.at_word() {
            words.push(self.word()?);
        }
        self.eat(";");
        self.skip_lines();
        if self.keyword("do") {
            Ok(Command::For(name.to_owned(), words, self.body("done")?))
        } else {
            Err(self.unexpected())
        }
    }

    fn simple(&mut self, redirects: &mut Vec<Redirect>) -> Parsed<Command> {
        let (mut assignments, mut words) = (Vec::new(), Vec::new());
        loop {
            if let Some(redirect) = self.redirect()? {
                redirects.push(redirect);
                continue;
            }
            if !self.at_word() {
                break;
            }
            match self.peek().split_once('=') {
                Some((name, _)) if words.is_empty() && is_name(name) => {
                    self.rest = &self.rest[name.len() + 1..];
                    assignments.push((name.to_owned(), self.word()?));
                }
                _ => words.push(self.word()?),
            }
        }
        if assignments.is_empty() && words.is_empty() && redirects.is_empty() {
            Err(self.unexpected())
        } else {
            Ok(Command::Simple { assignments, words })
        }
    }

    fn redirect(&mut self) -> Parsed<Option<Redirect>> {
        let stderr = self.eat("2>");
        if !(stderr || self.eat("1>") || self.eat(">")) {
            return if !self.rest.starts_with("<<") && self.eat("<") {
                Ok(Some(Redirect::Input(self.operand()?)))
            } else {
                Ok(None)
            };
        }
        let to_stderr = self.eat("&2");
        Ok(Some(if to_stderr || self.eat("&1") {
            Redirect::Duplicate { stderr, to_stderr }
        } else {
            Redirect::Output {
                stderr,
                append: self.eat(">"),
                file: self.operand()?,
            }
        }))
    }

    fn operand(&mut self) -> Parsed<Word> {
        if self.at_word() {
            self.word()
        } else {
            Err(self.unexpected())
        }
    }

    fn word(&mut self) -> Parsed<Word> {
        let (mut word, mut quoted) = (Word::new(), false);
        let is_range = |text: &str| text.contains("..") || text.contains(',');
        while quoted || self.rest.starts_with(|c| !ends_word(c)) {
            let text = match self.next()? {
                '"' => {
                    quoted = !quoted;
                    word.push((Part::Text(String::new()), true));
                    continue;
                }
                '\'' if !quoted => self.until("'")?.to_owned(),
                '\\' => match self.next()? {
                    '\n' => continue,
                    c if quoted && !"$`\"\\".contains(c) => format!("\\{c}"),
                    c => c.to_string(),
                },
                '$' => {
                    word.push((self.dollar(quoted)?, quoted));
                    continue;
                }
                '`' => return Err(ParseError::Unsupported("backquotes".to_owned())),
                '*' | '?' if !quoted => return Err(ParseError::Unsupported("patterns".to_owned())),
                '{' if !quoted && self.rest.split(ends_word).next().is_some_and(is_range) => {
                    return Err(ParseError::Unsupported("brace expansion".to_owned()));
                }
                c => c.to_string(),
            };
            match word.last_mut() {
                Some((Part::Text(before), _)) => before.push_str(&text),
                _ => word.push((Part::Text(text), quoted)),
            }
        }
        Ok(word)
    }

    fn dollar(&mut self, quoted: bool) -> Parsed<Part> {
        let unsupported = |text: String| ParseError::Unsupported(format!("`${text}`"));
        if let Some(rest) = self.rest.strip_prefix("((") {
            self.rest = rest;
            let text = self.until("))")?;
            return arithmetic(text).ok_or_else(|| unsupported(format!("(({text}))")));
        }
        let length = match self.rest.chars().next() {
            Some('(') => {
                self.next()?;
                return Ok(Part::Substitution(self.body(")")?));
            }
            Some('{') => {
                self.next()?;
                let text = self.until("}")?;
                let (name, default) = text.split_once(":-").unwrap_or((text, ""));
                let is_plain = name.chars().all(in_name) && !default.contains(['$', '"', '\'']);
                let part = Part::Variable(name.to_owned(), default.to_owned());
                return is_plain
                    .then_some(part)
                    .ok_or_else(|| unsupported(format!("{{{text}}}")));
            }
            Some('?' | '0'..='9') => 1,
            Some(c @ ('$' | '!' | '#' | '*' | '-' | '@')) => return Err(unsupported(c.into())),
            Some('\'') if !quoted => return Err(unsupported("'".into())),
            _ => self.rest.find(|c| !in_name(c)).unwrap_or(self.rest.len()),
        };
        let name;
        (name, self.rest) = self.rest.split_at(length);
        Ok(match name {
            "" => Part::Text("$".to_owned()),
            name => Part::Variable(name.to_owned(), String::new()),
        })
    }

    fn next(&mut self) -> Parsed<char> {
        let c = self.rest.chars().next().ok_or(ParseError::Incomplete)?;
        self.rest = &self.rest[c.len_utf8()..];
        Ok(c)
    }

    /// Returns the text before `end`, and moves past it.
    fn until(&mut self, end: &str) -> Parsed<&'t str> {
        let (text, rest) = self.rest.split_once(end).ok_or(ParseError::Incomplete)?;
        self.rest = rest;
        Ok(text)
    }

    /// Skips blanks, escaped newlines and a comment.
    fn skip(&mut self) {
        loop {
            self.rest = self.rest.trim_start_matches([' ', '\t']);
            match self.rest.strip_prefix("\\\n") {
                Some(rest) => self.rest = rest,
                None => break,
            }
        }
        if self.rest.starts_with('#') {
            self.rest = self.rest.trim_start_matches(|c| c != '\n');
        }
    }

    fn skip_lines(&mut self) {
        while self.eat("\n") {}
    }

    fn eat(&mut self, operator: &str) -> bool {
        self.skip();
        let rest = self.rest.strip_prefix(operator);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Returns the next word as it is written, ignoring quotes.
    fn peek(&mut self) -> &'t str {
        self.skip();
        self.rest.split(ends_word).next().unwrap_or_default()
    }

    fn at_word(&mut self) -> bool {
        !self.peek().is_empty()
    }

    fn keyword(&mut self, word: &str) -> bool {
        self.peek() == word && self.eat(word)
    }

    fn unexpected(&mut self) -> ParseError {
        self.skip();
        let line = self.rest.lines().next().unwrap_or_default();
        match self.rest {
            "" => ParseError::Incomplete,
            _ => ParseError::Unsupported(format!("the syntax at `{line:.20}`")),
        }
    }
}

/// Parses numbers and variables with `+`, `-`, `*`, `/` and `%` between them.
fn arithmetic(text: &str) -> Option<Part> {
    let is_operator = |c| "+-*/%".contains(c);
    let operators = std::iter::once('+').chain(text.chars().filter(|c| is_operator(*c)));
    let term = |(operator, operand): (char, &str)| {
        let operand = operand.trim();
        let name = operand.strip_prefix('$').unwrap_or(operand);
        (!name.is_empty() && name.chars().all(in_name)).then(|| (operator, operand.to_owned()))
    };
    let terms = operators.zip(text.split(is_operator)).map(term);
    terms.collect::<Option<_>>().map(Part::Arithmetic)
}
