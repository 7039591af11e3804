//! `quorate shards`.

use super::View;
use super::table::Table;
use crate::client::answers::Text;
use crate::client::parse;
use hyper::Method;
use serde::Deserialize;
use std::io::{self, Write};

/// A set of shards.
#[derive(Debug, Deserialize)]
struct Shards {
    name: Text,
    count: usize,
    replicas: Vec<Replica>,
    unowned: usize,
    unowned_names: Vec<Text>,
    moves: u64,
}

#[derive(Debug, Deserialize)]
struct Replica {
    node: Text,
    name: Text,
    running: usize,
}

pub(super) async fn run(view: &View) -> anyhow::Result<()> {
    if view.json {
        return view.print_json(Method::GET, "/v1/shards").await;
    }

    let lines = view.client.read(Method::GET, "/v1/shards").await?;
    if lines.is_empty() {
        return Ok(writeln!(io::stdout(), "no replica is running shards")?);
    }

    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        print(&parse(line)?, &mut io::stdout())?;
    }
    Ok(())
}

fn print(shards: &Shards, out: &mut dyn Write) -> io::Result<()> {
    let Shards {
        name,
        count,
        unowned,
        moves,
        ..
    } = shards;
    write!(
        out,
        "{name}: {count} shards, {moves} moves, {unowned} without an owner"
    )?;

    let mut names: Vec<_> = shards.unowned_names.iter().map(ToString::to_string).collect();
    if !names.is_empty() {
        if names.len() < *unowned {
            names.push("..".to_owned());
        }
        write!(out, ": {}", names.join(", "))?;
    }
    writeln!(out)?;

    let mut table = Table::with_header(&["replica", "shards"]);
    for replica in &shards.replicas {
        let mut name = replica.name.to_string();
        if name.is_empty() {
            name = replica.node.to_string();
        }
        table.row(vec![name, replica.running.to_string()]);
    }
    table.print(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_replicas_and_shards_without_owner() {
        let line = br#"{"name":"t","count":5,"replicas":[{"node":"01","name":"a","running":3}],"unowned":2,"unowned_names":["x"],"moves":7}"#;
        let mut out = Vec::new();
        print(&parse(line).expect("JSON"), &mut out).expect("writing to a vector succeeds");
        let text = "t: 5 shards, 7 moves, 2 without an owner: x, ..\nreplica  shards\na        3\n";
        assert_eq!(str::from_utf8(&out), Ok(text));
    }
}
