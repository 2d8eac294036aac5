//! The programs and built-in commands of the shell.

use super::{Flow, Leave, MAX_DEPTH, MIN_PAUSE, Shell, is_shell, parse::is_name, program_name};
use crate::timestamp::format_timestamp;
use futures::{FutureExt, future::BoxFuture};
use std::time::Duration;

/// The maximum count of numbers that `seq` prints.
const MAX_SEQUENCE_LENGTH: u64 = 100_000;
/// The programs that take file names, with the options that they accept.
const FILE_PROGRAMS: [(&str, &str); 5] = [
    ("cat", ""),
    ("ls", "1"),
    ("mkdir", "p"),
    ("rm", "fr"),
    ("touch", ""),
];
const OTHER_PROGRAMS: [&str; 21] = [
    "[", "break", "cd", "continue", "cp", "date", "echo", "env", "exec", "exit", "export",
    "hostname", "printenv", "printf", "pwd", "read", "seq", "set", "sleep", "tail", "test",
];

impl Shell {
    /// Runs a program by its name.
    pub(super) fn call<'a>(&'a mut self, command: &'a [String]) -> BoxFuture<'a, Flow> {
        async move {
            if let Some(output) = self.program.exec(command).cloned() {
                self.used_script = true;
                self.stdout.write(&output.stdout).await;
                self.stderr.write(&output.stderr).await;
                return Ok(output.code);
            }
            if self.depth >= MAX_DEPTH {
                return self.abort("commands are nested too deeply").await;
            }
            self.depth += 1;
            let flow = self.known_program(command).await;
            self.depth -= 1;
            if let Some(code) = flow? {
                return Ok(code);
            }
            let path = command.first().map_or("", String::as_str);
            let name = program_name(path);
            let is_known = is_shell(name)
                || OTHER_PROGRAMS.contains(&name)
                || FILE_PROGRAMS.iter().any(|(known, _)| *known == name);
            self.gap(if is_known {
                format!(
                    "the simulated shell does not support `{}`",
                    command.join(" ")
                )
            } else {
                format!("{path}: not found: the simulated shell has no such program")
            })
            .await
        }
        .boxed()
    }

    /// Returns `None` if the program is unknown, or this use of it.
    async fn known_program(&mut self, command: &[String]) -> Flow<Option<i32>> {
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        let Some((name, arguments)) = words.split_first() else {
            return Ok(None);
        };
        let name = program_name(name);
        let (options, operands) = split_options(arguments);
        let only = |known: &str| options.chars().all(|option| known.contains(option));
        if let Some(text) = self.output_of(name, arguments) {
            return self.print(text).await.map(Some);
        }
        let code = match (name, arguments) {
            ("true" | ":", _) => 0,
            ("false", _) => 1,
            ("break", []) => return Err(Leave::Break),
            ("continue", []) => return Err(Leave::Continue),
            ("exit", []) => return Err(Leave::Exit(self.status)),
            ("exit", [code]) => {
                return Err(Leave::Exit(
                    code.parse().map_or(2, |n: i32| n.rem_euclid(256)),
                ));
            }
            ("exec", [_, ..]) => return Err(Leave::Exit(self.call(&command[1..]).await?)),
            ("sleep", ["infinity" | "inf"]) | ("tail", ["-f" | "-F", "/dev/null"]) => {
                std::future::pending().await
            }
            ("sleep", [time]) => match parse_duration(time) {
                Some(time) => self.sleep(time).await,
                None => {
                    self.fail(1, format!("sleep: invalid number '{time}'"))
                        .await?
                }
            },
            ("printenv", [name]) => match self.scope.variables.get(*name) {
                Some((value, true)) => self.print(format!("{value}\n")).await?,
                _ => 1,
            },
            ("export", [_, ..]) if options.is_empty() => {
                for word in arguments {
                    let (name, value) = word.split_once('=').unzip();
                    let name = name.unwrap_or(word);
                    let value = value.map_or_else(|| self.variable(name), str::to_owned);
                    self.set(name, value, true);
                }
                0
            }
            ("read", [name] | ["-r", name]) if is_name(name) => {
                let line = self.stdin.line().await;
                self.set(
                    name,
                    line.as_deref().unwrap_or_default().trim().into(),
                    false,
                );
                line.is_none().into()
            }
            ("set", ["+e"]) => {
                self.scope.exit_on_error = false;
                0
            }
            ("set", [_, ..]) if only("eoux") && matches!(operands, [] | ["pipefail"]) => {
                self.scope.exit_on_error |= options.contains('e');
                0
            }
            ("test", operands) | ("[", [operands @ .., "]"]) => {
                return Ok(self.test(operands)?.map(|holds| (!holds).into()));
            }
            ("cd", [name]) => self.change_directory(name).await?,
            ("cp", [from, to]) if options.is_empty() => self.copy(from, to).await?,
            _ if is_shell(name) && only("ceilux") => self.new_shell(&options, operands).await?,
            _ if FILE_PROGRAMS
                .iter()
                .any(|(n, known)| *n == name && only(known)) =>
            {
                self.on_files(name, &options, operands).await?
            }
            _ => return Ok(None),
        };
        Ok(Some(code))
    }

    /// Returns the output of a program that does nothing but print.
    fn output_of(&self, name: &str, arguments: &[&str]) -> Option<String> {
        let now = self.process.env.wall().0;
        Some(match (name, arguments) {
            ("echo", ["-n", words @ ..]) => words.join(" "),
            ("echo", ["-e", words @ ..]) => unescape(&words.join(" "))? + "\n",
            ("echo", words) => words.join(" ") + "\n",
            ("printf", [format, values @ ..]) => printf(format, values)?,
            ("env" | "printenv", []) => {
                let exported = self.scope.variables.iter().filter(|(_, value)| value.1);
                exported
                    .map(|(name, (value, _))| format!("{name}={value}\n"))
                    .collect()
            }
            ("hostname", []) => format!("{}\n", self.process.hostname),
            ("pwd", []) => format!("{}\n", self.scope.directory.display()),
            ("date", [] | ["-u"]) => date(now)?,
            ("date", ["+%s"]) => format!("{}\n", now / 1_000_000_000),
            ("seq", [last]) => sequence("1", last)?,
            ("seq", [first, last]) => sequence(first, last)?,
            _ => return None,
        })
    }

    pub(super) async fn print(&mut self, data: impl AsRef<[u8]>) -> Flow {
        self.stdout.write(data.as_ref()).await;
        Ok(0)
    }

    async fn sleep(&mut self, time: Duration) -> i32 {
        self.process.env.sleep(time).await;
        if time >= MIN_PAUSE {
            self.busy_commands = 0;
            self.pauses.reset();
        }
        0
    }

    /// Runs `sh`, whose script is an argument, a file or stdin.
    async fn new_shell(&mut self, options: &str, operands: &[&str]) -> Flow {
        let (text, arguments) = match operands {
            [] => (String::new(), operands),
            [text, arguments @ ..] if options.contains('c') => ((*text).to_owned(), arguments),
            [name, ..] => match self.read_file(name)? {
                Some(data) => (String::from_utf8_lossy(&data).into_owned(), operands),
                None => {
                    return self
                        .gap(format!("the simulated image has no file {name}"))
                        .await;
                }
            },
        };
        let parent = self.scope.clone();
        self.scope.variables.retain(|_, (_, exported)| *exported);
        self.scope.arguments = arguments.iter().map(|&word| word.to_owned()).collect();
        self.scope.exit_on_error = options.contains('e');
        let tested = std::mem::take(&mut self.tested);
        let flow = self.source(text, operands.is_empty()).await;
        self.tested = tested;
        self.leave_subshell(parent, flow)
    }

    fn test(&self, operands: &[&str]) -> Flow<Option<bool>> {
        let is_directory = |name| self.list_directory(name).is_some();
        Ok(match *operands {
            [] => Some(false),
            [text] | ["-n", text] => Some(!text.is_empty()),
            ["-z", text] => Some(text.is_empty()),
            ["-f", name] => Some(self.read_file(name)?.is_some()),
            ["-s", name] => Some(self.read_file(name)?.is_some_and(|data| !data.is_empty())),
            ["-d", name] => Some(self.read_file(name)?.is_none() && is_directory(name)),
            ["-e" | "-r", name] => Some(self.read_file(name)?.is_some() || is_directory(name)),
            [a, "=" | "==", b] => Some(a == b),
            [a, "!=", b] => Some(a != b),
            ["!", first, ref rest @ ..] if first != "!" => {
                self.test(&[&[first], rest].concat())?.map(|holds| !holds)
            }
            [a, operator, b] => compare(a, operator, b),
            _ => None,
        })
    }
}

/// Returns the letters of the leading options, and the other arguments.
fn split_options<'a>(arguments: &'a [&'a str]) -> (String, &'a [&'a str]) {
    let is_option = |word: &&&str| word.len() > 1 && word.starts_with('-') && **word != "--";
    let (options, rest) = arguments.split_at(arguments.iter().take_while(is_option).count());
    let letters = options.iter().map(|option| &option[1..]).collect();
    (letters, rest.strip_prefix(&["--"]).unwrap_or(rest))
}

fn compare(a: &str, operator: &str, b: &str) -> Option<bool> {
    let order = a.parse::<i64>().ok()?.cmp(&b.parse().ok()?);
    Some(match operator {
        "-eq" => order.is_eq(),
        "-ne" => order.is_ne(),
        "-lt" => order.is_lt(),
        "-le" => order.is_le(),
        "-gt" => order.is_gt(),
        "-ge" => order.is_ge(),
        _ => return None,
    })
}

fn parse_duration(text: &str) -> Option<Duration> {
    let units = [
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
        ("d", 86_400.0),
        ("", 1.0),
    ];
    let split = |(unit, seconds): (&str, f64)| Some((text.strip_suffix(unit)?, seconds));
    let (number, unit) = units.into_iter().find_map(split)?;
    let seconds = number.parse::<f64>().ok()? * unit;
    // Timers do not reach arbitrarily far, and no test outlasts a year.
    (seconds >= 0.0).then(|| Duration::from_secs_f64(seconds.min(365.0 * 86_400.0)))
}

fn sequence(first: &str, last: &str) -> Option<String> {
    let (first, last): (i64, i64) = (first.parse().ok()?, last.parse().ok()?);
    let lines = (first..=last).map(|n| format!("{n}\n"));
    (first.abs_diff(last) < MAX_SEQUENCE_LENGTH).then(|| lines.collect())
}

/// Formats Unix nanoseconds as `Thu Jan  1 00:00:00 UTC 1970`.
fn date(wall: u64) -> Option<String> {
    let text = format_timestamp(wall);
    let (month, day): (usize, u8) = (text[5..7].parse().ok()?, text[8..10].parse().ok()?);
    let month = &"JanFebMarAprMayJunJulAugSepOctNovDec"[(month - 1) * 3..][..3];
    let weekday = (wall / 86_400_000_000_000 % 7) as usize;
    let weekday = &"ThuFriSatSunMonTueWed"[weekday * 3..][..3];
    Some(format!(
        "{weekday} {month} {day:2} {} UTC {}\n",
        &text[11..19],
        &text[..4]
    ))
}

fn unescape(text: &str) -> Option<String> {
    let (mut out, mut chars) = (String::new(), text.chars());
    while let Some(c) = chars.next() {
        out.push(match (c, (c == '\\').then(|| chars.next())) {
            (_, None) => c,
            (_, Some(Some('n'))) => '\n',
            (_, Some(Some('t'))) => '\t',
            (_, Some(Some('\\'))) => '\\',
            _ => return None,
        });
    }
    Some(out)
}

/// Formats `%s`, `%d` and `%%`. The format is repeated until all values are used.
fn printf(format: &str, mut values: &[&str]) -> Option<String> {
    let (format, mut out) = (unescape(format)?, String::new());
    loop {
        let (mut chars, left) = (format.chars(), values.len());
        while let Some(c) = chars.next() {
            match (c == '%').then(|| chars.next()) {
                None | Some(Some('%')) => out.push(c),
                Some(Some('s' | 'd')) => out += values.split_off_first().unwrap_or(&""),
                _ => return None,
            }
        }
        if values.is_empty() || values.len() == left || out.len() > super::MAX_TEXT_BYTES {
            return Some(out);
        }
    }
}
