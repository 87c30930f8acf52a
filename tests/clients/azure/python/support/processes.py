"""Child processes: where the binaries are, reading their lines, ending them with the test process."""

import atexit
import os
import subprocess
import threading
from pathlib import Path

from hang_timeout import hang_timeout_seconds

REPOSITORY = Path(__file__).resolve().parents[5]

# Timeout for any wait. It only guards against hangs, so it is generous.
PATIENCE_SECONDS = hang_timeout_seconds(180.0)


def binary(name: str) -> str:
    """Returns the path of a workspace binary. `ONCEWIRE_BIN_DIR` overrides the directory."""
    target = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
    return str(Path(os.environ.get("ONCEWIRE_BIN_DIR", target / "debug")) / name)


class Process:
    """A child whose output lines go to `on_line(stream, line)`, each from a thread of its own."""

    def __init__(
        self,
        name: str,
        arguments: list[str],
        on_line,
        environment: dict[str, str] | None = None,
    ):
        self._child = subprocess.Popen(
            [binary(name), *arguments],
            env={**os.environ, **(environment or {})},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        atexit.register(self._child.kill)
        self._readers = [
            threading.Thread(target=self._read, args=(stream, on_line), daemon=True)
            for stream in ("stdout", "stderr")
        ]
        for reader in self._readers:
            reader.start()

    def _read(self, stream: str, on_line) -> None:
        for line in getattr(self._child, stream):
            on_line(stream, line.rstrip("\n"))
        on_line(stream, None)

    def write_line(self, line: str) -> None:
        """Hands a line to the child's input."""
        self._child.stdin.write(line + "\n")
        self._child.stdin.flush()

    def close_input(self) -> None:
        """Ends the child's input."""
        self._child.stdin.close()

    def terminate(self) -> None:
        """Asks the child to end, by SIGTERM."""
        self._child.terminate()

    def kill(self) -> None:
        """Kills the child."""
        self._child.kill()

    def wait(self) -> int:
        """The exit code, once all output has been read; a child that does not end is killed and fails the test."""
        try:
            code = self._child.wait(PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            self._child.kill()
            raise
        finally:
            atexit.unregister(self._child.kill)
        for reader in self._readers:
            reader.join()
        return code
