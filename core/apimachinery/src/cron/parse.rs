//! The grammar of schedules.

use super::{Calendar, Field, Rule, Schedule, time_zone};
use crate::{Error, ErrorKind, duration};
use std::{num::IntErrorKind, str::FromStr};

/// The values that a field allows. `names[0]` stands for `min`.
struct Domain {
    min: u64,
    max: u64,
    names: &'static [&'static str],
}

const MINUTES: Domain = Domain::new(0, 59, &[]);
const HOURS: Domain = Domain::new(0, 23, &[]);
const DAYS: Domain = Domain::new(1, 31, &[]);
const MONTHS: Domain = Domain::new(1, 12, &MONTH_NAMES);
const WEEKDAYS: Domain = Domain::new(0, 6, &WEEKDAY_NAMES);
const MONTH_NAMES: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAY_NAMES: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let error = |message: String| Error::new(ErrorKind::Schedule, text, message);
        if text.is_empty() {
            return Err(error("empty spec string".into()));
        }
        let prefixed = text.strip_prefix("TZ=").or(text.strip_prefix("CRON_TZ="));
        let (zone, rest) = match prefixed.map(|p| p.split_once(' ')) {
            None => (None, text),
            Some(None) => {
                let fault = "invalid schedule format: no schedule follows the time zone";
                return Err(error(fault.into()));
            }
            Some(Some((name, rest))) => {
                let zone = time_zone(name)
                    .map_err(|e| error(format!("provided bad location {name}: {e}")))?;
                (Some(zone), rest.trim())
            }
        };
        let rule = rule(rest).map_err(error)?;
        Ok(Self { rule, zone })
    }
}

fn rule(text: &str) -> Result<Rule, String> {
    if let Some(interval) = text.strip_prefix("@every ") {
        let interval = duration::parse(interval)
            .map_err(|e| format!("failed to parse duration {text}: {e}"))?;
        return Ok(Rule::EverySeconds(interval.as_secs().max(1)));
    }
    let text = match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        _ if text.starts_with('@') => return Err(format!("unrecognized descriptor: {text}")),
        _ => text,
    };
    let fields: Vec<&str> = text.split_whitespace().collect();
    let [minutes, hours, days, months, weekdays] = fields[..] else {
        let count = fields.len();
        let all = fields.join(" ");
        return Err(format!("expected exactly 5 fields, found {count}: [{all}]"));
    };
    Ok(Rule::Calendar(Calendar {
        minutes: MINUTES.field(minutes)?,
        hours: HOURS.field(hours)?,
        days: DAYS.field(days)?,
        months: MONTHS.field(months)?,
        weekdays: WEEKDAYS.field(weekdays)?,
    }))
}

impl Domain {
    const fn new(min: u64, max: u64, names: &'static [&'static str]) -> Self {
        Self { min, max, names }
    }

    fn field(&self, text: &str) -> Result<Field, String> {
        let mut field = Field::default();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let range = self.range(item)?;
            field.values |= range.values;
            field.wildcard |= range.wildcard;
        }
        Ok(field)
    }

    fn range(&self, item: &str) -> Result<Field, String> {
        let parts: Vec<&str> = item.split('/').collect();
        let bounds: Vec<&str> = parts[0].split('-').collect();
        let star = matches!(bounds[0], "*" | "?");
        let first = if star {
            self.min
        } else {
            self.value(bounds[0])?
        };
        let last = match bounds[1..] {
            _ if star => self.max,
            [] if parts.len() > 1 => self.max,
            [] => first,
            [last] => self.value(last)?,
            _ => return Err(format!("too many hyphens: {item}")),
        };
        let step = match parts[1..] {
            [] => 1,
            [step] => number(step)?,
            _ => return Err(format!("too many slashes: {item}")),
        };
        let fault = if first < self.min {
            format!("beginning of range ({first}) below minimum ({})", self.min)
        } else if last > self.max {
            format!("end of range ({last}) above maximum ({})", self.max)
        } else if first > last {
            format!("beginning of range ({first}) beyond end of range ({last})")
        } else if step == 0 {
            "step of range should be a positive number".into()
        } else {
            let selected = (first..=last).filter(|n| (n - first) % step == 0);
            return Ok(Field {
                values: selected.fold(0, |bits, n| bits | 1 << n),
                wildcard: star && step == 1,
            });
        };
        Err(format!("{fault}: {item}"))
    }

    fn value(&self, text: &str) -> Result<u64, String> {
        let mut named = self.names.iter().zip(self.min..);
        match named.find(|(name, _)| name.eq_ignore_ascii_case(text)) {
            Some((_, value)) => Ok(value),
            None => number(text),
        }
    }
}

fn number(text: &str) -> Result<u64, String> {
    let number = text.parse::<i64>().map_err(|e| {
        let fault = match e.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {fault}")
    })?;
    u64::try_from(number).map_err(|_| format!("negative number ({number}) not allowed: {text}"))
}
