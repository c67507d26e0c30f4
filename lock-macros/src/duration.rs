//! Parses duration options. A string such as `"30s"` is checked at compile time. Any other value is
//! an expression of type `Duration`.

use std::ops::RangeInclusive;
use std::time::Duration;

use proc_macro2::{Span, TokenStream};
use quote::quote_spanned;
use syn::{Expr, ExprUnary, Lit, LitStr, UnOp};

use crate::limits::{MAX_TTL, MIN_TTL};
use crate::spans::peel;

/// The valid values of an option.
pub(crate) type Range = RangeInclusive<Duration>;

/// The range of `ttl`.
pub(crate) const TTL_RANGE: Range = MIN_TTL..=MAX_TTL;
/// The range of `hold_at_least`.
pub(crate) const RETENTION_RANGE: Range = Duration::from_millis(1)..=MAX_TTL;
/// The range of the other durations. The runtime treats a very long one as unlimited.
pub(crate) const UNLIMITED_RANGE: Range =
    Duration::from_millis(1)..=Duration::from_millis(u64::MAX);

/// The unit for months. It is rejected because it is nearly always meant as minutes, and the lock
/// of a killed process would remain for months.
const MONTHS: &str = "M";

const EXAMPLES: &str = "expected a duration such as \"30s\", \"500ms\" or \"1m 30s\"";

/// Words that ask for no time limit.
const UNLIMITED: [&str; 7] = [
    "forever",
    "indefinitely",
    "inf",
    "infinite",
    "infinity",
    "max",
    "unlimited",
];

/// The value of a duration option.
pub(crate) enum DurationValue {
    /// A literal, checked at compile time.
    Literal(Duration, Span),
    /// An expression, checked at run time.
    Expr(Box<Expr>),
}

impl DurationValue {
    /// Parses the value of the option `name`. A literal must be within `range`.
    pub(crate) fn parse(name: &str, range: Range, value: Expr) -> syn::Result<Self> {
        let Some(literal) = literal(&value) else {
            return Ok(Self::Expr(Box::new(value)));
        };
        if let Expr::Unary(ExprUnary { op, .. }) = peel(&value) {
            // Other lock libraries use -1 for no limit.
            let message = match op {
                UnOp::Neg(_) => format!("`{name}` cannot be negative; {}", without_limit(name)),
                _ => EXAMPLES.to_owned(),
            };
            return Err(syn::Error::new_spanned(value, message));
        }
        match literal {
            Lit::Str(text) => check(name, &range, &text.value())
                .map(|duration| Self::Literal(duration, text.span()))
                .map_err(|message| syn::Error::new(text.span(), message)),
            other => Err(syn::Error::new(
                other.span(),
                not_a_string(name, &range, other),
            )),
        }
    }

    /// Returns the duration and its span if it is a literal.
    pub(crate) fn known(&self) -> Option<(Duration, Span)> {
        match self {
            Self::Literal(duration, span) => Some((*duration, *span)),
            Self::Expr(_) => None,
        }
    }

    /// Generates an expression of type `Duration`. The user's tokens keep their spans, so a type
    /// mismatch is reported at them.
    pub(crate) fn to_expression(&self) -> TokenStream {
        match self {
            Self::Literal(duration, span) => {
                // `check` accepts only whole milliseconds that fit in a `u64`.
                let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
                quote_spanned! {Span::mixed_site().located_at(*span)=>
                    ::core::time::Duration::from_millis(#millis)
                }
            }
            Self::Expr(value) => quote::quote!(#value),
        }
    }
}

/// Returns `true` if `text` can be parsed as a duration.
pub(crate) fn is_duration(text: &LitStr) -> bool {
    humantime::parse_duration(&text.value()).is_ok()
}

/// Returns the literal that `value` consists of, ignoring parentheses and invisible groups.
fn literal(value: &Expr) -> Option<&Lit> {
    match peel(value) {
        Expr::Lit(literal) => Some(&literal.lit),
        Expr::Unary(unary) => {
            literal(&unary.expr).filter(|value| matches!(value, Lit::Int(_) | Lit::Float(_)))
        }
        _ => None,
    }
}

/// Returns the error message for a literal that is not a string.
fn not_a_string(name: &str, range: &Range, literal: &Lit) -> String {
    let (digits, suffix) = match literal {
        Lit::Int(int) => (int.base10_digits(), int.suffix()),
        Lit::Float(float) => (float.base10_digits(), float.suffix()),
        _ => ("", ""),
    };
    // Guessing the unit of a bare number could be wrong by a factor of 1,000, so both likely units
    // are offered.
    let units = match suffix {
        MONTHS => vec![("m", " for minutes")],
        unit if humantime::parse_duration(&format!("1{unit}")).is_ok() => vec![(unit, "")],
        _ => vec![("s", " for seconds"), ("ms", " for milliseconds")],
    };
    let choices: Vec<String> = units
        .into_iter()
        .filter(|(unit, _)| check(name, range, &format!("{digits}{unit}")).is_ok())
        .map(|(unit, meaning)| format!("`{name} = \"{digits}{unit}\"`{meaning}"))
        .collect();
    if choices.is_empty() {
        "expected a duration such as `\"30s\"`, or an expression of type `Duration`".to_owned()
    } else {
        format!(
            "a duration needs a unit and quotes: write {}",
            choices.join(" or ")
        )
    }
}

/// Returns the error message for one of the [`UNLIMITED`] words.
fn without_limit(name: &str) -> String {
    match name {
        "ttl" => {
            "a lock must expire if its process dies: to hold it for as long as the function runs, write \
                  `ttl = \"30s\", renew`"
                .to_owned()
        }
        "hold_at_least" => "`hold_at_least` needs a limit, as in `hold_at_least = \"5m\"`".to_owned(),
        _ => format!("for no time limit, write `{name} = std::time::Duration::MAX`"),
    }
}

/// Parses `text` as the value of the option `name`.
fn check(name: &str, range: &Range, text: &str) -> Result<Duration, String> {
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == MONTHS) && humantime::parse_duration(text).is_ok() {
        let minutes = text.replace(MONTHS, "m");
        let months = text.replace(MONTHS, "months");
        return Err(format!(
            "`M` means months: write \"{minutes}\" for minutes, or \"{months}\""
        ));
    }
    if UNLIMITED
        .iter()
        .any(|word| text.trim().eq_ignore_ascii_case(word))
    {
        return Err(without_limit(name));
    }
    let duration = humantime::parse_duration(text).map_err(|error| match error {
        humantime::DurationError::Empty => format!("`{name}` is empty: {EXAMPLES}"),
        humantime::DurationError::UnknownUnit { unit, .. } if unit.is_empty() => {
            let text = text.trim();
            if text.parse::<f64>().is_ok() {
                format!("\"{text}\" needs a unit: write \"{text}s\" for seconds or \"{text}ms\" for milliseconds")
            } else {
                // The 30 in `1h30` means minutes, and in `1m30` seconds.
                format!("in \"{text}\", each number needs a unit: `ms`, `s`, `m`, `h` or `d`")
            }
        }
        humantime::DurationError::UnknownUnit { unit, .. } => {
            format!("unknown time unit `{unit}`: {EXAMPLES}")
        }
        humantime::DurationError::NumberOverflow => {
            format!("\"{text}\" is out of range: {EXAMPLES}")
        }
        humantime::DurationError::InvalidCharacter(_) | humantime::DurationError::NumberExpected(_) => {
            format!("cannot parse \"{text}\": {EXAMPLES}")
        }
    })?;
    if duration.is_zero() {
        let advice = match name {
            "wait" => ": remove `wait` to make a single attempt".to_owned(),
            "hold_at_least" | "hold_after_ok" => format!(": remove `{name}` to retain nothing"),
            _ => String::new(),
        };
        return Err(format!("`{name}` must be longer than zero{advice}"));
    }
    if duration.subsec_nanos() % 1_000_000 != 0 {
        return Err(format!(
            "\"{text}\" is not a whole number of milliseconds, which Redis requires"
        ));
    }
    if duration < *range.start() {
        return Err(format!(
            "`{name}` must be at least {}",
            humantime::format_duration(*range.start())
        ));
    }
    if duration > *range.end() {
        return Err(format!(
            "`{name}` must be at most {}",
            humantime::format_duration(*range.end())
        ));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(source: &str) -> syn::Result<DurationValue> {
        DurationValue::parse("ttl", TTL_RANGE, syn::parse_str(source)?)
    }

    fn error(source: &str) -> String {
        time(source).err().map_or_default(|error| error.to_string())
    }

    #[test]
    fn literals_are_parsed_at_compile_time() {
        for (source, millis) in [
            ("\"30s\"", 30_000),
            ("\"1m 30s\"", 90_000),
            ("\"500ms\"", 500),
            ("(\"10ms\")", 10),
            ("\"1.5s\"", 1500),
            ("\"10years\"", 315_576_000_000),
        ] {
            let known = time(source)
                .ok()
                .and_then(|time| time.known())
                .map(|(duration, _)| duration);
            assert_eq!(known, Some(Duration::from_millis(millis)), "{source}");
        }
    }

    #[test]
    fn expressions_are_left_alone() {
        for source in [
            "TTL",
            "Duration::from_secs(3)",
            "self.ttl",
            "cfg.ttl * 2",
            "-\"30s\"",
        ] {
            assert!(
                time(source).is_ok_and(|time| time.known().is_none()),
                "{source}"
            );
        }
    }

    #[test]
    fn invalid_values_are_rejected_with_advice() {
        for (source, expected) in [
            ("30", "write `ttl = \"30s\"`"),
            ("-30", "cannot be negative"),
            ("-1", "`ttl = \"30s\", renew`"),
            ("!30", "expected a duration"),
            ("30ms", "write `ttl = \"30ms\"`"),
            ("1.5", "write `ttl = \"1.5s\"`"),
            (
                "30000",
                "`ttl = \"30000s\"` for seconds or `ttl = \"30000ms\"` for milliseconds",
            ),
            ("true", "expected a duration"),
            ("\"10m 30\"", "each number needs a unit"),
            ("\"1h30\"", "each number needs a unit"),
            ("\"PT5M\"", "cannot parse"),
            ("\"-1\"", "cannot parse"),
            ("\"30\"", "write \"30s\" for seconds"),
            ("\"\"", "`ttl` is empty"),
            ("\"0s\"", "longer than zero"),
            ("\"9ms\"", "at least 10ms"),
            ("\"1s 500us\"", "whole number of milliseconds"),
            ("\"30 parsecs\"", "unknown time unit `parsecs`"),
            ("\"soon\"", "cannot parse"),
            ("\"5M\"", "write \"5m\" for minutes, or \"5months\""),
            ("\"1h 5M\"", "write \"1h 5m\" for minutes"),
            ("5M", "write `ttl = \"5m\"`"),
            ("\"-5s\"", "cannot parse"),
            ("\"10years 1ms\"", "must be at most 10years"),
            ("\"999999999999999999999s\"", "out of range"),
        ] {
            let message = error(source);
            assert!(message.contains(expected), "{source}: {message}");
        }
    }
}
