"""Commands, polling and the namespace system calls that Python 3.11 does not wrap."""

import ctypes
import os
import signal
import subprocess
import time

CLONE_NEWNS = 0x00020000
CLONE_NEWUTS = 0x04000000
CLONE_NEWIPC = 0x08000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
COMMAND_SECONDS = 180

_libc = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """A step failed, and the rest of the profile depends on it."""


def libc(function, *arguments):
    if getattr(_libc, function)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}{arguments}: {os.strerror(number)}")


def run(*command, stdin="", check=True):
    """Runs a command to its end. The result's `output` has both of its streams."""
    command = [str(word) for word in command]
    try:
        result = subprocess.run(
            command, input=stdin, capture_output=True, text=True, timeout=COMMAND_SECONDS, check=False
        )
    except subprocess.TimeoutExpired:
        raise Failure(f"`{' '.join(command)}` did not end in {COMMAND_SECONDS} s") from None
    result.output = (result.stdout + result.stderr).strip()
    if check and result.returncode != 0:
        raise Failure(f"`{' '.join(command)}` exited with {result.returncode}:\n{result.output}")
    return result


def spawn(*command, log):
    with open(log, "a") as file:
        return subprocess.Popen([str(word) for word in command], stdin=subprocess.DEVNULL, stdout=file, stderr=file)


def stop(process):
    """Stops a process as systemd would. Returns False if it had to be killed."""
    process.terminate()
    try:
        process.wait(60)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        return False
    return True


def poll(problem, seconds):
    """Calls `problem` until it returns nothing or the time is up, and returns its last result."""
    deadline = time.monotonic() + seconds
    pause = 0.1
    while (found := problem()) and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(pause * 1.5, 1)
    return found


def wait_for(what, condition, seconds=120):
    """Waits for a step of the set-up."""
    if poll(lambda: not condition(), seconds):
        raise Failure(f"timed out after {seconds} s waiting for {what}")


def freeze(process):
    """Sends SIGSTOP and waits until all threads have stopped. They can still answer requests just after the signal."""
    process.send_signal(signal.SIGSTOP)
    wait_for(f"process {process.pid} to stop", lambda: os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG))
