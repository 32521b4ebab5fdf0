"""Run an interactive command in a terminal, and type the user's lines of a transcript.

    python -m tests.documents.dialogue TRANSCRIPT COMMAND...

The transcript is a session of the line protocol. Its lines in capitals are replies, as is the body
that follows some of them. The program prints the whole content of the terminal.
"""

import os
import pty
import sys
from contextlib import suppress

_REPLIES_WITH_BODY = ("RESERVED", "FOUND")
#: The end of telnet's greeting.
_GREETING = "'^]'."


def converse(transcript: str, command: list[str]) -> None:
    pid, terminal = pty.fork()
    if pid == 0:
        os.execvp(command[0], command)
    with open(terminal, errors="replace") as screen, suppress(OSError):  # EIO after the exit

        def show_line() -> str:
            print(line := screen.readline(), end="")
            return line

        while _GREETING not in show_line():
            pass
        previous = ""
        for line in transcript.replace("…\n", "").splitlines():
            if line[0].islower() and not previous.startswith(_REPLIES_WITH_BODY):
                os.write(terminal, f"{line}\n".encode())
            show_line()  # the echo, or the reply
            previous = line
        while show_line():
            pass
    os.waitpid(pid, 0)


if __name__ == "__main__":
    converse(sys.argv[1], sys.argv[2:])
