//! Durations as text, in settings, on command lines and in the schedules of the simulator.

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

/// The error of [`parse_duration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write a number and a unit, such as 500ms, 1.5s, 2m or 1h, and at most 584 years")]
pub struct ParseDurationError;

/// Parses a decimal number with a unit, such as `1.5s`. The units are `h`, `m` or `min`, `s`, `ms`, `us` and `ns`.
///
/// # Errors
/// The text has another form, or the duration is finer than a nanosecond or longer than 584 years.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    parse(text).ok_or(ParseDurationError)
}

fn parse(text: &str) -> Option<Duration> {
    let unit_at = text.find(|c: char| c.is_ascii_alphabetic())?;
    let (number, unit) = text.split_at(unit_at);
    let (_, size) = UNITS.into_iter().find(|&(name, _)| name == unit)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(whole) || !digits(fraction) {
        return None;
    }
    let fraction = fraction.trim_end_matches('0');
    // More digits cannot give whole nanoseconds: an hour has 3.6 x 10^12 ns.
    if fraction.len() > 13 {
        return None;
    }
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let part = fraction.parse().unwrap_or(0_u128) * u128::from(size);
    if !part.is_multiple_of(scale) {
        return None;
    }
    let part = u64::try_from(part / scale).ok()?;
    let nanos = whole.parse::<u64>().ok()?.checked_mul(size)?.checked_add(part)?;
    Some(Duration::from_nanos(nanos))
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
