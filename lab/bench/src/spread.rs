//! A summary of repeated measurements.

use crate::output::round;
use serde::Serialize;

/// The median and the range of repeated measurements.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Summarises values, rounded to `digits` decimal places. Returns `None` if there are none.
    pub(crate) fn of(values: impl IntoIterator<Item = f64>, digits: i32) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().filter(|value| value.is_finite()).collect();
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let max = *values.last()?;

        // These are the same element if the count is odd.
        let low = values[(values.len() - 1) / 2];
        let high = values[values.len() / 2];
        Some(Self {
            median: round((low + high) / 2.0, digits),
            min: round(min, digits),
            max: round(max, digits),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_averages_two_middle_values() {
        assert_eq!(Spread::of([], 0), None);
        assert_eq!(Spread::of([f64::NAN], 0), None);
        let spread = |median, min, max| Some(Spread { median, min, max });
        assert_eq!(Spread::of([3.0], 1), spread(3.0, 3.0, 3.0));
        assert_eq!(Spread::of([4.0, 1.0, 2.04], 1), spread(2.0, 1.0, 4.0));
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 3.0], 1), spread(2.5, 1.0, 4.0));
    }
}
