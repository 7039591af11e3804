//! Checks for broken links to this repository's files and their headings.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
use std::fs;
use std::path::{Path, PathBuf};

/// Documents that are also shown outside the repository link to its files with this prefix.
const REPOSITORY: &str = "https://github.com/quorate/quorate/blob/main/";

pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns all files under `dir`, except hidden files and build output.
pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = entry.file_name();
        if name == "target" || (name.to_string_lossy().starts_with('.') && name != ".ci") {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&entry.path()));
        } else {
            found.push(entry.path());
        }
    }
    found
}

/// Returns the anchors that GitHub generates for a document's headings.
fn anchors(markdown: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut heading = String::new();
    for event in Parser::new(markdown) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => {
                let is_removed = |c: char| !c.is_alphanumeric() && !matches!(c, ' ' | '-' | '_');
                anchors.push(heading.to_lowercase().replace(is_removed, "").replace(' ', "-"));
            }
            _ => {}
        }
    }
    anchors
}

/// Returns whether a link in `file` resolves. External links and rustdoc links are not checked.
fn has_target(file: &Path, link: &str) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = match path.strip_prefix(REPOSITORY) {
        Some(path) => root().join(path),
        None if path.contains(':') => return true,
        None if path.is_empty() => file.to_owned(),
        None => file.with_file_name(path),
    };
    if anchor.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).iter().any(|known| known == anchor))
}

/// Returns the document paths mentioned in a text, such as in comments and error messages.
fn named_documents(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '/' | '.' | '-' | '_'))
        .map(|word| word.trim_end_matches('.'))
        .filter(|word| word.starts_with("docs/") && word.ends_with(".md"))
}

/// Returns the broken links and paths in `file`.
fn dead_links(file: &Path, text: &str) -> Vec<String> {
    let missing = named_documents(text).filter(|path| !root().join(path).exists());
    let mut dead: Vec<String> = missing.map(String::from).collect();
    if file.extension().is_some_and(|extension| extension == "md") {
        for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
            if let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event
                && !has_target(file, &dest_url)
            {
                dead.push(dest_url.to_string());
            }
        }
    }
    dead
}

#[test]
fn all_links_have_a_target() {
    let mut dead = Vec::new();
    for file in files(root()) {
        // Pictures and other binary files have no links.
        let Ok(text) = fs::read_to_string(&file) else {
            continue;
        };
        let links = dead_links(&file, &text).into_iter();
        dead.extend(links.map(|link| format!("{}: {link}", file.display())));
    }
    assert!(dead.is_empty(), "{dead:#?}");
}

#[test]
fn link_is_dead_when_its_file_or_heading_is_missing() {
    let missing = ["docs", "missing.md"].join("/");
    let text = format!(
        "[a](LICENSE-MIT) [b](LICENSE) [c](CONTRIBUTING.md#rules) [d](CONTRIBUTING.md#laws) {missing}."
    );
    let dead = dead_links(&root().join("README.md"), &text);
    assert_eq!(dead, [&missing, "LICENSE", "CONTRIBUTING.md#laws"]);
}
