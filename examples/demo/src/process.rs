//! Starts a replica as a child process, and controls it through its standard input and output.

use crate::{Result, TIMEOUT};
use quorate::SecretKey;
use std::fmt::Display;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

/// How long to wait for an answer that must not come.
const SILENCE: Duration = Duration::from_millis(300);

/// A replica's process, which is killed when this value is dropped.
pub struct Process {
    number: usize,
    addr: String,
    child: Child,
    orders: ChildStdin,
    answers: Receiver<String>,
}

impl Process {
    /// Starts another copy of this program as a replica, which finds the others through the witness.
    pub fn start(number: usize, bind: &str, witness: &Path, key: &SecretKey) -> Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["replica", bind, &format!("file:{}", witness.display())])
            .env("DEMO_KEY", str::from_utf8(key.to_text().as_ref())?)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let orders = child.stdin.take().ok_or("failed to open the replica's stdin")?;
        let output = child.stdout.take().ok_or("failed to open the replica's stdout")?;

        // A read from a pipe cannot time out, so a thread forwards the lines to a channel.
        let (sender, answers) = mpsc::channel();
        let mut lines = BufReader::new(output).lines().map_while(std::io::Result::ok);
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));

        let mut process = Self {
            number,
            addr: String::new(),
            child,
            orders,
            answers,
        };
        // A replica starts by printing its address.
        process.addr = process.answer()?;
        Ok(process)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Prints what this replica does.
    pub fn say(&self, text: impl Display) {
        println!("   replica {} {text}", self.number);
    }

    /// Sends an order, and waits for its answer.
    pub fn ask<T: FromStr>(&mut self, order: &str) -> Result<T> {
        writeln!(self.orders, "{order}")?;
        self.answer()
    }

    /// Tells the replica to request the lock. Its next answer is the token.
    pub fn request_lock(&mut self, lease: Duration) -> Result {
        Ok(writeln!(self.orders, "acquire {}", lease.as_secs())?)
    }

    /// Waits for the replica's next answer, and parses it.
    pub fn answer<T: FromStr>(&self) -> Result<T> {
        let number = self.number;
        let line = self
            .answers
            .recv_timeout(TIMEOUT)
            .map_err(|error| format!("replica {number} did not answer: {error}"))?;

        line.parse()
            .map_err(|_| format!("unexpected reply from replica {number}: {line:?}").into())
    }

    /// Waits briefly, and returns whether the replica is still running and has not answered.
    pub fn is_silent(&self) -> bool {
        self.answers.recv_timeout(SILENCE) == Err(RecvTimeoutError::Timeout)
    }

    /// Kills the process, as in a crash.
    pub fn kill(&mut self) -> Result {
        self.child.kill()?;
        self.child.wait()?;
        self.say("is killed");
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        if self.child.kill().is_ok() {
            let _ = self.child.wait();
        }
    }
}
