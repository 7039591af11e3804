//! Parses the durations in settings, command lines and simulator schedules.

use crate::base::Duration;
use jiff::fmt::friendly::SpanParser;

/// The longest duration. Timers count nanoseconds in 64 bits.
const MAX: Duration = Duration::from_nanos(u64::MAX);

/// The error returned by [`parse_duration`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a number and a unit up to hours, such as 500ms, 1.5s, 1m30s or 24h (at most 584 years)")]
pub struct ParseDurationError;

/// Parses a duration such as `1.5s`, `1m30s` or `15 seconds`. The units range from `h` down to `ns`, and the
/// last number may have up to nine decimals.
///
/// # Errors
/// Fails if the text is malformed, or the duration is negative or longer than 584 years.
pub fn parse_duration(text: &str) -> Result<Duration, ParseDurationError> {
    // jiff reads a comma as a decimal point, which would turn `1,500ms` into 1.5 ms.
    if text.contains(',') {
        return Err(ParseDurationError);
    }

    match SpanParser::new().parse_unsigned_duration(text.trim()) {
        Ok(duration) if duration <= MAX => Ok(duration),
        _ => Err(ParseDurationError),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;

    const UNITS: [(&str, u64); 7] = [
        ("h", 3_600_000_000_000),
        ("m", 60_000_000_000),
        ("min", 60_000_000_000),
        ("s", 1_000_000_000),
        ("ms", 1_000_000),
        ("us", 1_000),
        ("ns", 1),
    ];

    #[test]
    fn durations_are_parsed_as_people_type_them() {
        for (text, millis) in [
            ("1m30s", 90_000),
            ("1m0s", 60_000),
            ("1h 30min", 5_400_000),
            ("15 s", 15_000),
            ("15 seconds", 15_000),
            (" 15s\r\n", 15_000),
            ("0.25min", 15_000),
            ("1.50s", 1_500),
            ("007s", 7_000),
            ("0s", 0),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
    }

    #[test]
    fn decimal_numbers_are_exact_in_every_unit() {
        for (unit, unit_nanos) in UNITS {
            let largest = u64::MAX / unit_nanos;
            for whole in [0, 1, 59, 60, 1_000, 86_400, largest / 2, largest] {
                let expected = Duration::from_nanos(whole * unit_nanos);
                assert_eq!(parse_duration(&format!("{whole}{unit}")), Ok(expected), "{unit}");
            }

            for decimals in 1..=unit_nanos.ilog10().min(9) {
                let scale = 10_u64.pow(decimals);
                for fraction in [0, 1, scale / 3, scale - 1] {
                    let text = format!("7.{fraction:0width$}{unit}", width = decimals as usize);
                    let expected = Duration::from_nanos(7 * unit_nanos + unit_nanos / scale * fraction);
                    assert_eq!(parse_duration(&text), Ok(expected), "{text}");
                }
            }
        }
    }

    #[test]
    fn longest_duration_fills_64_bits_of_nanoseconds() {
        assert_eq!(parse_duration("18446744073.709551615s"), Ok(MAX));
        assert_eq!(parse_duration("18446744073.709551616s"), Err(ParseDurationError));
    }

    #[test]
    fn invalid_and_ambiguous_durations_are_refused() {
        let invalid = [
            "",
            "s",
            "1",
            "1m30",
            "1 5s",
            "1,500ms",
            "1M",
            "1d",
            "-1s",
            "1s ago",
            "1.s",
            "1.2.3s",
            "1e3s",
            "0.5ns",
            "1.0000000001s",
            "99999999999999999999s",
            "18446744073709551615s 1000ms",
            "18446744074s",
            "5124096h",
            "\u{663}s",
        ];
        for text in invalid {
            assert_eq!(parse_duration(text).ok(), None, "{text}");
        }
    }
}
