//! Keeps keys and passwords out of error messages, which end up in logs. The fuzzer compiles this file too.

/// The number of consecutive hexadecimal digits that could be a key, or a large part of one.
const HEX_DIGITS: usize = 32;
/// The length of a key in base64, without padding.
const BASE64_LEN: usize = 43;

/// Describes an error in the TOML `text`, in a single line for the log. The description quotes the offending
/// line, unless it may contain a secret.
pub(crate) fn describe(error: toml::de::Error, text: &str) -> String {
    let start = error.span().map_or(0, |span| span.start);
    // An error at the end of the text is shown in the last line.
    let offset = start.min(text.len().saturating_sub(1));
    let index = text.bytes().take(offset).filter(|&byte| byte == b'\n').count();
    let line = text.lines().nth(index).unwrap_or_default();

    // The message can quote the value, which may be a witness URL under the wrong name.
    let message = if error.message().contains("://") {
        "this setting does not take a URL"
    } else {
        error.message()
    };

    let short = format!("line {}: {message}", index + 1);
    let description = if hide_keys(line) != line {
        format!("{short}; if this line contains a key, move the key to its own file and set `key_file`")
    } else if may_have_secret(line) {
        short
    } else {
        format!("line {} (`{line}`): {message}", index + 1)
    };

    hide_keys(&description)
}

/// Returns whether a line may contain a secret or a witness URL, even if the setting's name is misspelled.
fn may_have_secret(line: &str) -> bool {
    let line = line
        .to_lowercase()
        .replace("key_file", "")
        .replace("token_file", "");
    let parts = ["witness", "://", "password", "key", "token", "secret"];
    parts.iter().any(|part| line.contains(part))
}

/// Replaces each word that looks like a key.
pub(crate) fn hide_keys(text: &str) -> String {
    let is_base64 = |ch: char| ch.is_ascii_alphanumeric() || "+/-_".contains(ch);

    let mut shown = String::new();
    for piece in text.split_inclusive(|ch| !is_base64(ch)) {
        let word = piece.trim_end_matches(|ch| !is_base64(ch));
        let end = &piece[word.len()..];

        let mut digits = word.split(|ch: char| !ch.is_ascii_hexdigit());
        let is_key = digits.any(|digits| digits.len() >= HEX_DIGITS)
            || (word.len() >= BASE64_LEN && end == "=")
            // TOML parses a line with nothing but a key as a setting's name, which ends before the padding.
            || (word.len() == BASE64_LEN && word.contains(char::is_uppercase));

        shown.push_str(if is_key { "(hidden)" } else { word });
        shown.push_str(end);
    }
    shown
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    #[test]
    fn url_under_the_wrong_name_is_not_quoted() {
        let text = "cluster_size = \"postgres://me:made-up@db/shop\"";
        let error = toml::from_str::<BTreeMap<String, u8>>(text).unwrap_err();
        assert_eq!(
            super::describe(error, text),
            "line 1: this setting does not take a URL"
        );
    }
}
