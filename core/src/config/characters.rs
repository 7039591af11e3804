//! The stray characters that end up in settings through `echo`, editors, the clipboard and env files.

use super::WitnessUrl;
use alloc::format;
use alloc::string::String;

/// Windows programs start a text file with this character.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Removes white space and byte order marks from both ends of a value.
pub fn trim_setting(text: &str) -> &str {
    text.trim_matches(|ch: char| ch.is_whitespace() || ch == BYTE_ORDER_MARK)
}

/// Returns whether a character can control a terminal, start a new line, or reorder the text that follows it.
pub fn is_control_character(ch: char) -> bool {
    ch.is_control() || matches!(ch, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Describes the first white space or control character in a witness URL, as in "a newline at its end". The
/// description quotes nothing else, because the URL may contain a password.
pub(super) fn find_stray_character(url: &WitnessUrl) -> Option<String> {
    let text = url.expose();
    // A path has no escape for a space, so spaces in its middle have to be allowed.
    let path = text.strip_prefix("file:");

    for (index, (offset, ch)) in text.char_indices().enumerate() {
        let is_zero_width = matches!(ch, '\u{200b}' | '\u{2060}' | BYTE_ORDER_MARK);
        if !(ch.is_whitespace() || is_control_character(ch) || is_zero_width) {
            continue;
        }

        let rest = &text[offset..];
        let is_at_end = trim_setting(rest).is_empty();
        if ch == ' ' && !is_at_end && path.is_some_and(|path| path.len() > rest.len()) {
            continue;
        }

        let name = name_of(ch);
        return Some(match index {
            0 => format!("{name} at its start"),
            _ if is_at_end => format!("{name} at its end"),
            _ => format!("{name} at position {}", index + 1),
        });
    }
    None
}

/// Describes the syntax of a shell or a template that is left in a name, as in "a leading or trailing quote".
///
/// `docker run --env-file` keeps quotes, and neither it nor systemd expands variables or removes a comment that
/// follows a value.
pub(super) fn find_leftover(name: &str) -> Option<&'static str> {
    const QUOTES: [char; 2] = ['"', '\''];

    if name.starts_with(QUOTES) || name.ends_with(QUOTES) {
        return Some("a leading or trailing quote");
    }
    if name.split(char::is_whitespace).any(|word| word.starts_with('#')) {
        return Some("a # that starts a comment");
    }
    if has_variable(name) {
        return Some("an unexpanded variable");
    }
    None
}

/// Returns whether a name contains `$NAME`, `${NAME}`, `$(NAME)`, `{{ name }}`, `%NAME%`, or a systemd specifier
/// such as `%H`.
fn has_variable(name: &str) -> bool {
    let follows_dollar = |ch: char| ch.is_ascii_alphabetic() || matches!(ch, '_' | '{' | '(');
    let has_dollar_form = name
        .split('$')
        .skip(1)
        .any(|rest| rest.starts_with(follows_dollar));
    let has_percent_form = name
        .match_indices('%')
        .any(|(index, _)| is_percent_variable(&name[index + 1..]));

    has_dollar_form || has_percent_form || name.contains("{{")
}

/// Returns whether the text after a `%` makes it a variable, rather than percent-encoding or a percentage.
fn is_percent_variable(rest: &str) -> bool {
    let is_escape = |text: &str| text.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !rest.starts_with(|ch: char| ch.is_ascii_alphabetic()) {
        return false;
    }

    // `%DEPLOY%` begins like an escape, but its second `%` begins none.
    let after_word = rest.trim_start_matches(|ch: char| ch.is_ascii_alphanumeric() || ch == '_');
    match after_word.strip_prefix('%') {
        Some(after_name) => !is_escape(rest) || !is_escape(after_name),
        None => rest.len() - after_word.len() == 1,
    }
}

fn name_of(ch: char) -> String {
    match ch {
        ' ' => "a space".into(),
        '\n' => "a newline".into(),
        '\r' => "a carriage return".into(),
        '\t' => "a tab".into(),
        BYTE_ORDER_MARK => "a byte order mark".into(),
        _ => format!("the invisible character U+{:04X}", u32::from(ch)),
    }
}
