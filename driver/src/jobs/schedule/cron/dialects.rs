//! Refuses the cron expressions whose meaning depends on the scheduler that they were written for.

/// Checks the fields of a valid expression. The error says how to write what was meant.
pub(super) fn check(fields: &[&str]) -> Result<(), String> {
    // A shorthand such as `@daily` has only one field.
    let &[ref time @ .., days, months, weekdays] = fields else {
        return Ok(());
    };

    let is_quartz = fields.len() > 5 || days.contains('?') || weekdays.contains('?');
    if is_quartz && has_numbered_weekday(weekdays) {
        return Err(
            "Sunday is 1 in Quartz but 0 in cron, so use weekday names with a seconds field or ?".into(),
        );
    }
    if has_open_step(weekdays) {
        return Err(
            "a week can end with Saturday or Sunday, so give the step a range, as in MON-FRI/2".into(),
        );
    }

    // A crontab takes any field that begins with `*` for unrestricted, and then needs both days to match.
    let has_star_step = days.starts_with("*/") || weekdays.starts_with("*/");
    let matches_either = !is_any_day(days) && !is_any_day(weekdays) && !weekdays.starts_with('+');
    if has_star_step && matches_either {
        let time = time.join(" ");
        let both = format!("{time} {days} {months} +{weekdays}");
        let either = format!(
            "{time} {} {months} {}",
            days.replace('*', "1-31"),
            weekdays.replace('*', if is_quartz { "SUN-SAT" } else { "0-6" })
        );
        return Err(format!(
            "schedulers disagree on whether the day of the month and the weekday must both match, so write \
             {both:?} if they must, as in a crontab, or {either:?} if one is enough"
        ));
    }
    Ok(())
}

fn is_any_day(field: &str) -> bool {
    matches!(field.split(',').next(), Some("*" | "?"))
}

/// Returns whether a weekday is given as a number. The numbers after `/` (a step) and `#` (the week of the
/// month) mean the same in all dialects.
fn has_numbered_weekday(weekdays: &str) -> bool {
    weekdays
        .split(',')
        .filter_map(|item| item.split(['/', '#']).next())
        .any(|days| days.contains(|char: char| char.is_ascii_digit()))
}

/// Returns whether a step has a first value but no last one, as in `MON/2`.
fn has_open_step(field: &str) -> bool {
    field
        .split(',')
        .filter_map(|item| item.split_once('/'))
        .any(|(range, _)| !range.contains(['*', '-']))
}
