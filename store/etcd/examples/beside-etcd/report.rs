//! Row selection and result tables.

use crate::BenchResult;
use serde_json::{Value, json};

#[derive(Default)]
pub(crate) struct Report {
    pub(crate) rounds: u32,
    wanted: Vec<String>,
    file: Option<String>,
    /// The names of all rows, for the usage message.
    known: Vec<&'static str>,
    heading: String,
    rows: Vec<Value>,
}

impl Report {
    pub(crate) fn new(args: &[&str]) -> BenchResult<Self> {
        let mut report = Self {
            rounds: 3,
            ..Self::default()
        };
        let mut args = args.iter().copied();
        while let Some(arg) = args.next() {
            match arg {
                "--rounds" => {
                    let rounds = args.next().and_then(|n| n.parse().ok()).filter(|n| *n > 0);
                    report.rounds = rounds.ok_or("--rounds needs a number above 0")?;
                }
                "--json" => {
                    report.file = Some(args.next().ok_or("--json needs a file name")?.to_owned());
                }
                name => report.wanted.push(name.to_owned()),
            }
        }
        Ok(report)
    }

    pub(crate) fn wants(&mut self, name: &'static str) -> bool {
        self.known.push(name);
        self.wanted.is_empty() || self.wanted.iter().any(|part| name.contains(part))
    }

    /// Prints a row, below a new heading if its columns differ from those before.
    pub(crate) fn row(&mut self, name: &str, values: &[(&str, f64)]) {
        let heading: String = values
            .iter()
            .map(|(column, _)| format!("{column:>13}"))
            .collect();
        if heading != self.heading {
            println!("\n{:32}{heading}", "");
            self.heading = heading;
        }
        let mut row = json!({ "what": name });
        print!("{name:32}");
        for &(column, value) in values {
            print!("{value:13.0$}", if value < 100.0 { 2 } else { 0 });
            row[column] = value.into();
        }
        println!();
        self.rows.push(row);
    }

    pub(crate) fn finish(self) -> BenchResult {
        if self.rows.is_empty() {
            return Err(format!("no row matches; the rows are: {}", self.known.join("; ")).into());
        }
        if let Some(file) = self.file {
            std::fs::write(file, format!("{:#}\n", Value::from(self.rows)))?;
        }
        Ok(())
    }
}

pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    quantile(&mut values, 0.5)
}

pub(crate) fn quantile(values: &mut [f64], part: f64) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values
        .get((values.len() as f64 * part) as usize)
        .copied()
        .unwrap_or(f64::NAN)
}
