//! The examples of `docs/guide/http.md`.

use crate::agent::{Agent, Folder, TIMEOUT};
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{env, fs};

const DOCUMENT: &str = include_str!("../../../../docs/guide/http.md");

/// A command, and the output that the document shows.
#[derive(Debug)]
struct Example {
    command: &'static str,
    output: Vec<&'static str>,
}

fn examples() -> Vec<Example> {
    let blocks = DOCUMENT.split("\n```console\n").skip(1);
    let mut examples: Vec<Example> = Vec::new();
    for line in blocks.flat_map(|block| block.lines().take_while(|line| *line != "```")) {
        match (line.strip_prefix("$ "), examples.last_mut()) {
            (Some(command), _) => examples.push(Example {
                command,
                output: Vec::new(),
            }),
            (None, Some(example)) => example.output.push(line),
            (None, None) => panic!("the first block begins with output"),
        }
    }
    examples
}

/// Replaces long numbers and ids, which differ from run to run.
fn shape(text: &str) -> String {
    let words = text.split_inclusive(|c: char| !c.is_alphanumeric());
    let shapes = words.map(|word| {
        let end = word.trim_start_matches(char::is_alphanumeric);
        let varies = word.len() - end.len() > 3 && word.contains(|c: char| c.is_ascii_digit());
        if varies {
            format!("0{end}")
        } else {
            word.to_owned()
        }
    });
    shapes.collect()
}

/// Returns whether a line has the documented form, in which `..` stands for any text.
fn matches(documented: &str, line: &str) -> bool {
    let (documented, line) = (shape(documented), shape(line));
    let Some((start, rest)) = documented.split_once("..") else {
        return documented == line;
    };
    let (middle, end) = rest.rsplit_once("..").unwrap_or(("", rest));
    let mut parts = middle.split("..");
    let rest = line
        .strip_prefix(start)
        .and_then(|line| parts.try_fold(line, |line, part| Some(line.split_once(part)?.1)));
    rest.is_some_and(|rest| rest.ends_with(end))
}

/// Returns the tokens and secrets in a line.
fn tokens(line: &str) -> impl Iterator<Item = &str> {
    let names = ["\"token\":\"", "\"secret\":\""].into_iter();
    let values = names.flat_map(move |name| line.split(name).skip(1));
    values.filter_map(|rest| rest.split('"').next())
}

#[test]
fn examples_of_http_document_have_documented_output() {
    let folder = Folder::new();
    let token = folder.path("token");
    fs::write(&token, "secret").expect("a token file");
    let token = token.to_str().expect("UTF-8");
    let args = ["--dev", "--http", "127.0.0.1:0", "--http-token-file", token];
    let agent = Agent::start(folder.path("agent.sock"), &args);
    agent.wait_until_ready();

    // An example that gets no answer fails after this time.
    fs::write(
        folder.path(".curlrc"),
        format!("silent\nmax-time = {}", TIMEOUT.as_secs()),
    )
    .expect("a file");
    let commands = Path::new(env!("CARGO_BIN_EXE_quorate"))
        .parent()
        .expect("a folder");
    let path = format!("{}:{}", commands.display(), env::var("PATH").unwrap_or_default());

    // The document has other tokens than this run.
    let mut names = vec![("127.0.0.1:8080".to_owned(), agent.addr_after("http://"))];
    let mut background = Vec::new();
    for Example { command, output } in examples() {
        let mut line = command.trim_end_matches(" &").to_owned();
        for (documented, actual) in &names {
            line = line.replace(documented, actual);
        }

        let mut child = Command::new("sh")
            .args(["-c", &line])
            .env("QUORATE_SOCKET", &agent.socket)
            .env("TOKEN", "secret")
            .env("CURL_HOME", &folder.0)
            .env("PATH", &path)
            .stdout(Stdio::piped())
            .spawn()
            .expect("sh");

        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        for documented in output {
            let found = lines.next().and_then(Result::ok).unwrap_or_default();
            assert!(
                matches(documented, &found),
                "{command}\n  documented: {documented}\n  found: {found}"
            );
            let pairs = tokens(documented).zip(tokens(&found));
            names.extend(pairs.map(|(documented, actual)| (documented.to_owned(), actual.to_owned())));
        }

        // Dropping the output would end a command that still writes.
        background.push((child, lines));
    }

    drop(agent);
    for (mut child, lines) in background {
        drop(lines);
        child.wait().expect("it ends with the agent");
    }
}
