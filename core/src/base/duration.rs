//! Parses the durations in settings, command lines and simulator schedules.

use crate::base::Duration;

/// The units, with their lengths in nanoseconds.
const UNITS: [(&str, u64); 7] = [
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("min", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];

/// The error returned by [`parse_duration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a number and a unit, such as 500ms, 1.5s, 2m or 1h (at most 584 years)")]
pub struct ParseDurationError;

/// Parses a decimal number with a unit, such as `1.5s`. The units are `h`, `m` or `min`, `s`, `ms`, `us` and
/// `ns`.
///
/// # Errors
/// Fails if the text is malformed, or the duration is finer than a nanosecond or longer than 584 years.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    parse(text).ok_or(ParseDurationError)
}

fn parse(text: &str) -> Option<Duration> {
    let unit_at = text.find(|letter: char| letter.is_ascii_alphabetic())?;
    let (number, unit) = text.split_at(unit_at);
    let (_, unit_nanos) = UNITS.into_iter().find(|&(name, _)| name == unit)?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if !is_digits(whole) || !is_digits(fraction) {
        return None;
    }

    let fraction_nanos = fraction_to_nanos(fraction, unit_nanos)?;
    let whole_nanos = whole.parse::<u64>().ok()?.checked_mul(unit_nanos)?;
    whole_nanos.checked_add(fraction_nanos).map(Duration::from_nanos)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Converts the digits after the decimal point to nanoseconds. Returns `None` unless the result is exact.
fn fraction_to_nanos(digits: &str, unit_nanos: u64) -> Option<u64> {
    // More digits cannot give whole nanoseconds: an hour has 3.6 x 10^12 ns.
    let digits = digits.trim_end_matches('0');
    if digits.len() > 13 {
        return None;
    }

    // If all digits were zeros, nothing is left to parse.
    let scale = 10_u128.pow(u32::try_from(digits.len()).ok()?);
    let scaled = digits.parse().unwrap_or(0_u128) * u128::from(unit_nanos);
    if !scaled.is_multiple_of(scale) {
        return None;
    }
    u64::try_from(scaled / scale).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_in_all_units() {
        let nanos = |text| parse_duration(text).ok().map(|time| time.as_nanos());
        assert_eq!(nanos("2min"), Some(120_000_000_000));
        assert_eq!(nanos("2m"), nanos("2min"));
        assert_eq!(nanos("0.25min"), Some(15_000_000_000));
        assert_eq!(nanos("1500ms"), Some(1_500_000_000));
        assert_eq!(nanos("1.50s"), Some(1_500_000_000));
        assert_eq!(nanos("24h"), Some(86_400_000_000_000));
        assert_eq!(nanos("0.000000001s"), Some(1));
        assert_eq!(nanos("584h"), Some(2_102_400_000_000_000));
    }

    #[test]
    fn invalid_durations_are_refused() {
        let invalid = [
            "",
            "s",
            "1",
            "1 s",
            "-1s",
            "+1s",
            "1.s",
            ".5s",
            "1.2.3s",
            "1e3s",
            "1S",
            "1sec",
            "0.5ns",
            "1.0000000001s",
            "1.00000000000000000000001h",
            "99999999999999999999s",
            "18446744074s",
            "5124096h",
            "\u{663}s",
            "1\u{b5}s",
        ];
        for text in invalid {
            assert_eq!(parse_duration(text).ok(), None, "{text}");
        }
    }
}
