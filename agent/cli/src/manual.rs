//! `quorate man`: the man page, generated from the same text as `--help`.

use clap::Command;
use clap_mangen::Man;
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
.PP
The command does not get
.BR QUORATE_KEY ,
the secret key of an agent.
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
0 3 * * * /usr/local/bin/quorate once \-\-within 20h jobs/backup \-\- /usr/local/bin/backup
.fi
.RE
.SH SEE ALSO
.BR flock (1),
.BR crontab (5),
and docs/guide/agent.md in the repository of quorate.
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
