//! The code that the guide shows, and a test that the guide quotes it exactly.
//!
//! Each Rust block of a page has to be a run of lines from a compiled file: a module below this one, an
//! example, or a test of the simulator. To change a block, change that file first, format it, and copy the lines.
#![allow(dead_code, reason = "much of this code only has to compile")]

mod alarms;
mod developing;
mod entities;
mod from_alan;
mod from_raftlock;
mod jobs;
mod live;
mod locks;
mod operations;
mod runtimes;
mod security;
mod services;
mod without_witness;
mod witnesses;

use crate::links::{files, root};
use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TagEnd};
use std::fs;

/// The folders whose files a page may quote.
const SOURCES: [&str; 3] = ["tests/src/guide", "examples", "sim/tests"];

/// Returns the Rust blocks of a page.
fn rust_blocks(markdown: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut block = None;

    for event in Parser::new(markdown) {
        match event {
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))) if language.starts_with("rust") => {
                block = Some(String::new());
            }
            Event::Text(text) => {
                if let Some(block) = &mut block {
                    block.push_str(&text);
                }
            }
            Event::End(TagEnd::CodeBlock) => blocks.extend(block.take()),
            _ => {}
        }
    }
    blocks
}

/// Returns whether `block` is a run of lines from `source`, apart from indentation.
fn is_quoted_from(block: &str, source: &str) -> bool {
    let block: Vec<&str> = block.lines().map(str::trim).collect();
    let source: Vec<&str> = source.lines().map(str::trim).collect();
    !block.is_empty() && source.windows(block.len()).any(|lines| lines == block)
}

#[test]
fn each_rust_block_is_quoted_from_a_compiled_file() {
    let sources: Vec<String> = SOURCES
        .iter()
        .flat_map(|folder| files(&root().join(folder)))
        .filter(|file| file.extension().is_some_and(|extension| extension == "rs"))
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();

    // `.ci/tutorial` compiles and runs the blocks of the tutorial itself.
    let mut pages = files(&root().join("docs/guide"));
    pages.retain(|page| !page.ends_with("tutorial.md"));
    pages.push(root().join("src/locks.md"));

    let mut count = 0;
    for page in pages {
        for block in rust_blocks(&fs::read_to_string(&page).unwrap()) {
            let is_quoted = sources.iter().any(|source| is_quoted_from(&block, source));
            assert!(
                is_quoted,
                "no compiled file has this block of {}:\n{block}",
                page.display()
            );
            count += 1;
        }
    }
    assert!(count > 0);
}

#[test]
fn block_has_to_match_whole_consecutive_lines() {
    let source = "fn main() {\n    let a = 1;\n    let b = 2;\n    let c = 3;\n}\n";
    let page = "```rust\nlet a = 1;\nlet b = 2;\n```\n```sql\nselect\n```\n\
                ```rust,no_run\nlet a = 1;\nlet c = 3;\n```\n```rust\nlet a\n```\n";

    let blocks = rust_blocks(page);
    let matches = Vec::from_iter(blocks.iter().map(|block| is_quoted_from(block, source)));
    assert_eq!(matches, [true, false, false]);
}
