"""Runs the programs under test."""

import asyncio
import contextlib
import os
import signal
import subprocess

from rig.expectations import CheckFailure


class Process:
    """A background program in its own process group. It runs in the directory of its log file, and appends to that log.

    `environment` replaces all environment variables. By default, they are inherited.
    """

    def __init__(self, command, log, environment=None):
        self.command = command
        self.log = log
        self.environment = environment
        self.start()

    def start(self):
        """Starts the program. Call this after `kill` to restart it."""
        self.is_killed = False
        with self.log.open("a") as output:
            self.child = subprocess.Popen(
                self.command,
                cwd=self.log.parent,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def kill(self):
        """Kills the whole process group."""
        if self.is_killed:
            return

        self.is_killed = True
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()

        # A check that runs as PID 1 of a namespace inherits the program's children, and must reap them.
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-self.child.pid, 0)

    def check(self):
        """Fails if the program has exited by itself."""
        if not self.is_killed and self.child.poll() is not None:
            raise CheckFailure(f"a program exited with code {self.child.returncode}; see {self.log}")


async def output_of(*command):
    """Runs a command, and returns its combined stdout and stderr regardless of the exit code."""
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    output, _ = await process.communicate()
    return output.decode()


def cancel_on_signals():
    """Makes SIGTERM and SIGHUP cancel the current task, so that it kills its processes as it unwinds."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, asyncio.current_task().cancel)
