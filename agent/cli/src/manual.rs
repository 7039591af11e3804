//! `quorate man`: the man page, made from the same texts as `--help`.

use clap::{Arg, Command};
use std::io::{self, Write};

/// The sections that `--help` does not have.
const END: &str = r".SH ENVIRONMENT
The command of
.B quorate lock
or
.B quorate once
gets these variables:
.TP
.B QUORATE_LOCK_KEY
The name of the lock.
.TP
.B QUORATE_LOCK_TOKEN
The fencing token, a number that rises from holder to holder.
.TP
.B QUORATE_RUN_DUE
With
.BR once :
the time for which the run is planned, in seconds since 1970.
.SH FILES
.TP
.I /run/quorate/agent.sock
The socket of the agent of this machine. An agent that may not create it uses
.I $XDG_RUNTIME_DIR/quorate
or
.IR $TMPDIR/quorate\-UID ,
by default in
.IR /tmp .
.TP
.I /etc/quorate/agent.toml
The settings of the agent that the unit
.B quorate\-agent.service
starts.
.SH EXAMPLES
The same line in the crontab of each host runs a job on one of the hosts:
.PP
.RS
.nf
0 3 * * * /usr/local/bin/quorate once jobs/backup \-\- /usr/local/bin/backup
.fi
.RE
.SH SEE ALSO
.BR flock (1),
.BR crontab (5),
and docs/guide/agent.md in the repository of quorate.
";

/// Writes one page in the format of man(7), with all subcommands.
pub(crate) fn write(out: &mut impl Write, command: Command) -> io::Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let (name, version) = (command.get_name(), command.get_version().unwrap_or_default());
    writeln!(out, r#".TH QUORATE 1 "" "{name} {version}" "User Commands""#)?;
    // Hyphenation would break flags and paths.
    writeln!(out, ".nh\n.ad l")?;
    let about = escape(command.get_about().cloned().unwrap_or_default());
    writeln!(out, ".SH NAME\n{name} \\- {about}")?;
    writeln!(out, ".SH SYNOPSIS\n.B {name}\n.I COMMAND\n.RI [ OPTIONS ]")?;
    writeln!(out, ".SH COMMANDS")?;
    write_subcommands(out, &mut command)?;
    out.write_all(END.as_bytes())
}

fn write_subcommands(out: &mut impl Write, parent: &mut Command) -> io::Result<()> {
    for command in parent
        .get_subcommands_mut()
        .filter(|command| !command.is_hide_set())
    {
        let usage = command.render_usage().to_string();
        writeln!(out, ".SS {}", escape(usage.trim_start_matches("Usage: ")))?;
        if let Some(about) = command.get_long_about().or(command.get_about()) {
            writeln!(out, "{}", escape(about))?;
        }
        let is_shown = |arg: &&Arg| !arg.is_hide_set() && arg.get_id() != "help";
        for arg in command.get_arguments().filter(is_shown) {
            write_argument(out, arg)?;
        }
        if let Some(text) = command.get_after_help() {
            write_paragraphs(out, &text.to_string())?;
        }
        write_subcommands(out, command)?;
    }
    Ok(())
}

fn write_argument(out: &mut impl Write, arg: &Arg) -> io::Result<()> {
    let short = arg.get_short().map(|short| format!("-{short}, "));
    let title = format!("{}{arg}", short.unwrap_or_default());
    writeln!(out, ".TP\n\\fB{}\\fR", escape(title))?;
    if let Some(help) = arg.get_long_help().or(arg.get_help()) {
        writeln!(out, "{}.", escape(help.to_string().trim_end_matches('.')))?;
    }
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().map(|value| value.get_name()).collect();
        if !values.is_empty() {
            writeln!(out, "Values: {}.", escape(values.join(", ")))?;
        }
        for default in arg.get_default_values().iter().filter(|value| !value.is_empty()) {
            writeln!(out, "Default: {}.", escape(default.display()))?;
        }
    }
    match arg.get_env() {
        Some(variable) => writeln!(out, "Variable: {}.", escape(variable.display())),
        None => Ok(()),
    }
}

/// Writes text whose indented lines are the rows of a table.
fn write_paragraphs(out: &mut impl Write, text: &str) -> io::Result<()> {
    for paragraph in text.split("\n\n") {
        writeln!(out, ".PP")?;
        for line in paragraph.lines() {
            match line.strip_prefix("  ").and_then(|row| row.split_once("  ")) {
                Some((term, text)) => {
                    writeln!(out, ".TP\n\\fB{}\\fR\n{}", escape(term), escape(text.trim()))?
                }
                None => writeln!(out, "{}", escape(line))?,
            }
        }
    }
    Ok(())
}

/// Returns text as one line in which roff finds no request.
fn escape(text: impl ToString) -> String {
    let words = text.to_string().replace('\\', r"\e").replace('-', r"\-");
    let line = words.split_whitespace().collect::<Vec<_>>().join(" ");
    if line.starts_with(['.', '\'']) {
        format!(r"\&{line}")
    } else {
        line
    }
}
