"""`python -m gradwire` runs the command, also where it is not in PATH."""

import os
import signal
import sys

from gradwire._command import NOT_FOUND, find_command

if __name__ == "__main__":
    if not (command := find_command()):
        sys.exit(f"gradwire: {NOT_FOUND}")
    # Python ignores these signals, and the job that the command starts would inherit that.
    for each in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(each, signal.SIG_DFL)
    os.execv(command, [command, *sys.argv[1:]])
