//! `quorate man`: the man page, generated from the same text as `--help`.

use clap::Command;
use clap_mangen::Man;
use std::io::{self, Write};

/// The sections that `--help` does not have.
const END: &str = r".SH ENVIRONMENT
A command run by
.B quorate lock
or
.B quorate once
gets these variables:
.TP
.B QUORATE_LOCK_KEY
The name of the lock.
.TP
.B QUORATE_LOCK_TOKEN
The fencing token, a number that increases with each new holder.
.TP
.B QUORATE_LOCK_ANCESTORS
Lets a nested
.B quorate lock
detect that it would wait for its own parent. Its format may change.
.TP
.B QUORATE_RUN_DUE
With
.BR once :
the run's scheduled time, as a Unix time in seconds.
.PP
The command does not inherit
.B QUORATE_KEY
or
.BR QUORATE_WITNESS ,
which hold the agent's secrets.
.SH FILES
.TP
.I /run/quorate/agent.sock
The local agent's socket. An agent without permission to create it falls back to
.I $XDG_RUNTIME_DIR/quorate
or
.IR $TMPDIR/quorate\-UID ,
which is under
.I /tmp
by default.
.TP
.I /etc/quorate/agent.toml
The configuration file used by
.BR quorate\-agent.service .
.SH EXAMPLES
To run a job on just one host, put the same line in every host's crontab:
.PP
.RS
.nf
0 3 * * * /usr/local/bin/quorate once jobs/backup \-\- /usr/local/bin/backup
.fi
.RE
.SH SEE ALSO
.BR flock (1),
.BR crontab (5),
and docs/guide/agent.md in the quorate repository.
";

/// Writes a single man(7) page that covers all subcommands.
pub(crate) fn write(out: &mut impl Write, command: Command) -> io::Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();

    // Without quotation marks, the empty date would shift the other fields of the title.
    let page = Man::new(command.clone())
        .title("QUORATE")
        .date(r#""""#)
        .manual("User Commands");

    page.render_title(out)?;
    // Hyphenation would break flags and paths.
    writeln!(out, ".nh\n.ad l")?;
    page.render_name_section(out)?;
    page.render_synopsis_section(out)?;

    writeln!(out, ".SH COMMANDS")?;
    write_subcommands(out, &command)?;
    out.write_all(END.as_bytes())
}

/// Writes a subsection for each subcommand.
fn write_subcommands(out: &mut impl Write, parent: &Command) -> io::Result<()> {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        // `Man`'s own synopsis would lack the `--` before a command.
        let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
        let page = Man::new(command.clone().override_usage(usage));

        let mut sections = Vec::new();
        page.render_synopsis_section(&mut sections)?;
        page.render_description_section(&mut sections)?;
        page.render_options_section(&mut sections)?;

        // This section contains tables, whose lines must not be joined.
        writeln!(sections, ".nf")?;
        page.render_extra_section(&mut sections)?;
        writeln!(sections, ".fi")?;

        writeln!(out, ".SS {}", command.get_bin_name().unwrap_or_default())?;
        // `Man` is designed for one page per subcommand. Here, each of its sections becomes a paragraph.
        for line in String::from_utf8_lossy(&sections).lines() {
            writeln!(out, "{}", if line.starts_with(".SH") { ".PP" } else { line })?;
        }

        write_subcommands(out, command)?;
    }
    Ok(())
}
