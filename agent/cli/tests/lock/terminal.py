"""Uses `quorate lock` in an interactive shell. The arguments are the command and the socket of an agent."""

import os
import pty
import select
import sys
import time

TIMEOUT = 20

quorate, socket = sys.argv[1:]
pid, terminal = pty.fork()
if pid == 0:
    os.environ.update(PS1="ready> ", PATH=os.path.dirname(quorate) + ":" + os.environ["PATH"], QUORATE_SOCKET=socket)
    os.execvp("bash", ["bash", "--norc", "--noediting", "-i"])

output = ""


def expect(text: str) -> None:
    """Reads until `text` appears, and drops the output up to its end."""
    global output
    end = time.monotonic() + TIMEOUT
    while text not in output:
        if not select.select([terminal], [], [], max(0, end - time.monotonic()))[0]:
            sys.exit(f"no {text!r} in {output!r}")
        output += os.read(terminal, 4096).decode(errors="replace")
    output = output.split(text, 1)[1]


def send(text: str) -> None:
    os.write(terminal, text.encode())


expect("ready> ")
send("quorate lock k -- sh -c 'echo bus''y; exec cat'\n")
expect("busy")
send("first\n")
expect("first\r\nfirst")
# Ctrl-Z stops the job, and the shell continues it with the terminal.
send("\x1a")
expect("Stopped")
expect("ready> ")
send("fg\n")
expect("exec cat'")
send("second\n")
expect("second\r\nsecond")
send("\x04")
expect("ready> ")
send("echo code=$?\n")
expect("code=0")
# Ctrl-C ends the command, and the shell sees the same signal.
send("quorate lock k -- sh -c 'echo bus''y; exec sleep 1000'\n")
expect("busy")
send("\x03")
expect("ready> ")
send("echo code=$?\n")
expect("code=130")
# Ctrl-C also ends a script that has called the command.
send("sh -c \"quorate lock k -- sh -c 'echo bus''y; exec sleep 1000'; exit 9\"\n")
expect("busy")
send("\x03")
expect("ready> ")
send("echo code=$?\n")
expect("code=130")
# A job that Ctrl-Z has stopped keeps its lock for longer than a lease.
send("quorate lock --ttl 5s --kill-after 100ms k -- sh -c 'echo bus''y; exec cat'\n")
expect("busy")
send("\x1a")
expect("ready> ")
time.sleep(6)
send("fg\n")
expect("exec cat'")
send("third\n")
expect("third\r\nthird")
send("\x04")
expect("ready> ")
send("echo code=$?\n")
expect("code=0")
# In a pipeline, the other program keeps the terminal.
send("quorate lock k -- echo piped | tr a-z A-Z\n")
expect("PIPED")
send("exit\n")
os.waitpid(pid, 0)
