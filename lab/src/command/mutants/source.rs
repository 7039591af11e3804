//! Finds code fragments in Rust source, ignoring whitespace and comments.

use std::ops::Range;

/// A Rust source file.
pub(super) struct Source {
    /// The code without whitespace and comments.
    code: String,
    /// The file offset of each byte in `code`.
    places: Vec<usize>,
    /// The ranges of `code` that are string or character literals.
    literals: Vec<Range<usize>>,
}

impl Source {
    pub(super) fn new(text: &str) -> Self {
        let mut source = Self {
            code: String::new(),
            places: Vec::new(),
            literals: Vec::new(),
        };

        let mut at = 0;
        while let Some(first) = text[at..].chars().next() {
            let rest = &text[at..];
            let literal = literal_len(rest);
            let (len, is_code) = match first {
                '/' if rest.starts_with("//") => (rest.find('\n').unwrap_or(rest.len()), false),
                _ => (literal.unwrap_or(first.len_utf8()), !first.is_whitespace()),
            };

            if is_code {
                let start = source.code.len();
                source.code.push_str(&rest[..len]);
                source.places.extend(at..at + len);
                source.literals.extend(literal.map(|len| start..start + len));
            }
            at += len;
        }
        source
    }

    /// Returns the ranges of the file that contain this code.
    pub(super) fn find(&self, code: &str) -> Vec<Range<usize>> {
        let found = self.occurrences(code).into_iter();
        found
            .map(|found| self.places[found.start]..self.places[found.end - 1] + 1)
            .collect()
    }

    /// Like [`find`](Self::find), but only searches items that start with `item`, such as `fn poll_event`.
    pub(super) fn find_in(&self, item: &str, code: &str) -> Vec<Range<usize>> {
        let items = self.occurrences(item).into_iter();
        let items: Vec<_> = items.filter_map(|words| self.item(words)).collect();
        let mut found = self.find(code);
        found.retain(|found| {
            items
                .iter()
                .any(|item| item.start <= found.start && found.end <= item.end)
        });
        found
    }

    /// Returns the ranges of `self.code` that contain this code.
    fn occurrences(&self, code: &str) -> Vec<Range<usize>> {
        let code = Self::new(code).code;
        let found = self.code.match_indices(&code).filter(|_| !code.is_empty());
        found.map(|(start, _)| start..start + code.len()).collect()
    }

    /// Returns the file range of the item that starts with these words. Returns `None` for a partial word, so
    /// that `fn send` doesn't match `fn send_all`.
    fn item(&self, words: Range<usize>) -> Option<Range<usize>> {
        let continues = |at: usize| {
            let is_adjacent = self.places.get(at) == Some(&(self.places[at - 1] + 1));
            is_adjacent && matches!(self.code.as_bytes()[at], b'_' | b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9')
        };
        if continues(words.end) || (words.start > 0 && continues(words.start)) {
            return None;
        }

        let start = self.code[..words.start]
            .rfind([';', '{', '}', ']'])
            .map_or(0, |end| end + 1);

        // The item ends at its closing brace, or at a semicolon outside any brackets.
        let mut depth = 0_usize;
        for at in words.end..self.code.len() {
            if self.literals.iter().any(|literal| literal.contains(&at)) {
                continue;
            }
            match self.code.as_bytes()[at] {
                b'(' | b'[' | b'{' => depth += 1,
                b')' | b']' => depth = depth.checked_sub(1)?,
                b'}' if depth > 1 => depth -= 1,
                b'}' => return Some(self.places[start]..self.places[at] + 1),
                b';' if depth == 0 => return Some(self.places[start]..self.places[at] + 1),
                _ => {}
            }
        }
        None
    }
}

/// Returns the length of the string or character literal at the start of `text`, if there is one.
fn literal_len(text: &str) -> Option<usize> {
    let quote = text.chars().next().filter(|first| matches!(first, '"' | '\''))?;
    let mut is_escaped = false;
    let end = text.char_indices().skip(1).find(|&(_, next)| {
        let ends = next == quote && !is_escaped;
        is_escaped = next == '\\' && !is_escaped;
        ends
    });
    let len = end?.0 + 1;
    // After a lifetime, the next quote is far away.
    let is_lifetime = quote == '\'' && text[1..len - 1].chars().count() != 1 && !text[1..].starts_with('\\');
    (!is_lifetime).then_some(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"
struct First<'a> {
    name: &'a str, // The "name {".
}

impl First<'_> {
    pub(crate) fn size(&self, _: [u8; 4]) -> usize {
        let quotes = ['"', '\'', '{'];
        self.name // Not the quotes.
            .len()
    }

    fn sizes(&self) -> &str { "}" }
}
"#;

    fn find(item: &str, code: &str) -> Vec<&'static str> {
        let found = Source::new(TEXT).find_in(item, code);
        found.into_iter().map(|range| &TEXT[range]).collect()
    }

    #[test]
    fn white_space_and_comments_are_ignored() {
        let expected = "self.name // Not the quotes.\n            .len()";
        assert_eq!(find("fn size", "self.name.len( )"), [expected]);
    }

    #[test]
    fn search_is_limited_to_the_item() {
        assert_eq!(find("fn size", "\"}\"").len(), 0);
        assert_eq!(find("fn sizes", "\"}\"").len(), 1);
        assert_eq!(find("fn sizes", "fn sizes").len(), 1);
        assert_eq!(find("fn size", "pub(crate)").len(), 1);
        assert_eq!(find("impl First", "fn").len(), 2);
        assert_eq!(find("struct First", "name"), ["name"]);
        assert_eq!(find("struct Fir", "name").len(), 0);
        assert_eq!(find("fn size", "").len(), 0);
    }
}
